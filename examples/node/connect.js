// Builds the stubs from the files that `mailraft protos api` writes.
import { randomUUIDv7 } from "node:crypto";
import { readdirSync, readFileSync } from "node:fs";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const files = readdirSync("api/mailraft/v1").map((name) => `mailraft/v1/${name}`);
const definition = loadSync(files, { includeDirs: ["api"], defaults: true, enums: String, longs: String });
const services = grpc.loadPackageDefinition(definition).mailraft.v1;

// Every write has an ID, so that it takes effect once however often it is sent.
export const newRequestId = () => Buffer.from(randomUUIDv7().replaceAll("-", ""), "hex");

// Returns the methods of all services. Unary methods return a promise, and the others a stream.
export function connect(target, certs, name = "client") {
  const pems = ["ca.pem", `${name}.key`, `${name}.pem`].map((file) => readFileSync(`${certs}/${file}`));
  const credentials = grpc.credentials.createSsl(...pems);
  const channel = new grpc.Channel(target, credentials, {
    "grpc.service_config": readFileSync("api/service_config.json", "utf8"),
    "grpc.ssl_target_name_override": "mailraft", // Every server certificate has this name.
    "grpc.per_rpc_retry_buffer_size": 16 << 20, // By default, only 1 MiB is retried.
    "grpc.keepalive_time_ms": 6_000, // Pings detect a server that is frozen or has lost power.
    "grpc.keepalive_timeout_ms": 2_000,
  });
  const methods = {};
  for (const Stub of Object.values(services).filter((each) => each.service)) {
    const stub = new Stub(target, credentials, { channelOverride: channel });
    for (const { originalName, requestStream, responseStream } of Object.values(Stub.service)) {
      const call = stub[originalName].bind(stub);
      methods[originalName] = requestStream || responseStream ? call : promisify(call);
    }
  }
  return methods;
}
