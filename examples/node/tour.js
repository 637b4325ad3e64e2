// A tour of the mailraft API with plain gRPC stubs. docs/api.md explains how to run it.
import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { status } from "@grpc/grpc-js";
import { connect, newRequestId } from "./connect.js";

const [certs, addresses = "127.0.0.1:7400"] = process.argv.slice(2);
if (!certs) {
  console.error("usage: node tour.js CERTIFICATE_DIRECTORY [IP:PORT,...]");
  process.exit(2);
}
const api = connect(`ipv4:${addresses}`, certs);
const accountId = "node-tour";
const isTemporary = ({ code }) => code === status.UNAVAILABLE || code === status.DEADLINE_EXCEEDED;
const getSubject = (message) => message.derived?.envelope.subject;

// An error has a gRPC code, a reason for programs, and a message for people.
async function createAccount() {
  try {
    await api.createAccount({ accountId, requestId: newRequestId() });
    console.log(`created ${accountId}`);
  } catch (error) {
    const [reason] = error.metadata.get("x-mailraft-reason");
    if (reason !== "ACCOUNT_EXISTS") throw error;
    console.log(`${reason}: ${error.details}`);
  }
}

// One call delivers up to 256 messages, and each recipient has its own result. The channel retries
// neither those results nor large requests, so this function does, with the same request IDs.
async function deliver(...mails) {
  const deliveries = mails.map((mail) => ({
    requestId: newRequestId(),
    content: { raw: Buffer.from(mail.replaceAll("\n", "\r\n")) },
    recipients: [{ accountId }],
  }));
  for (let attempt = 1; ; attempt++) {
    try {
      const { results } = await api.deliverMessages({ deliveries });
      const recipients = results.flatMap((result) => result.recipients);
      const failed = recipients.find(({ code }) => code !== status.OK);
      if (failed) throw Object.assign(new Error(failed.message), { code: failed.code });
      return recipients.map(({ messageId }) => messageId);
    } catch (error) {
      if (!isTemporary(error) || attempt === 5) throw error;
      await sleep(1000);
    }
  }
}

// A batch runs up to 256 calls for any accounts, at a fraction of the cost of separate calls.
async function fetchRaw(messageIds) {
  const items = messageIds.map((messageId) => ({ getBlob: { accountId, messageId } }));
  for (const { getBlob, error } of (await api.execute({ items })).results) {
    console.log(error ? `not fetched: ${error.message}` : `fetched ${getBlob.content.raw.length} bytes`);
  }
}

async function showInbox() {
  const query = { mailboxRole: "MAILBOX_ROLE_INBOX", collapseThreads: true };
  const { rows, total, state } = await api.queryMessages({ accountId, query, limit: 10 });
  console.log(`inbox: ${total} threads`);
  for (const { message, thread } of rows) {
    const names = thread.participants.map(({ name }) => name).join(", ");
    console.log(`  ${names}: ${getSubject(message)} (${thread.unreadMessages} unread) ${thread.preview}`);
  }
  return state;
}

async function openMessage(messageId) {
  const { message, textBody, attachments } = await api.getDisplayMessage({ accountId, messageId });
  console.log(`opened: ${getSubject(message)}`);
  for (const { text } of textBody) console.log(`  ${text}`);
  for (const { partId, name, sizeBytes } of attachments) {
    let received = 0;
    for await (const { chunk } of api.downloadPart({ accountId, messageId, partId })) {
      received += chunk?.data.length ?? 0; // The first response is a header.
    }
    console.log(`  ${name}: downloaded ${received} of ${sizeBytes} bytes`);
  }
}

// Prints one page of the mail that has arrived since a state.
async function showNewMail(sinceState) {
  const page = await api.listChanges({ accountId, sinceState, types: ["OBJECT_TYPE_MESSAGE"] });
  const ids = page.changes.flatMap(({ created }) => created);
  if (ids.length > 0) {
    const request = { accountId, messages: { ids: { ids } }, view: "MESSAGE_VIEW_ENVELOPE" };
    for (const message of (await api.batchGetMessages(request)).messages) {
      console.log(`new mail: ${getSubject(message)}`);
    }
  }
  return page;
}

// A stream ends with its server. Subscribing again from the last state misses nothing.
async function watch(state) {
  for (;;) {
    const stream = api.watch();
    stream.write({ accountId, subscribe: { sinceState: state } });
    try {
      for await (const { change, end } of stream) {
        if (end) throw Object.assign(new Error(end.message), { code: end.code });
        for (let more = Boolean(change); more; ) {
          ({ newState: state, more } = await showNewMail(state));
        }
      }
    } catch (error) {
      if (!isTemporary(error)) throw error;
    }
    stream.cancel();
    await sleep(1000);
  }
}

const question = "From: Ann <ann@example.org>\nSubject: Lunch\nMessage-ID: <1@example.org>\n\nAt noon?";
const answer = "From: Ben <ben@example.org>\nSubject: Re: Lunch\nIn-Reply-To: <1@example.org>\n\nYes.";
const large = `From: Eva <eva@example.org>
Subject: Photos
Content-Type: multipart/mixed; boundary=part

--part
Content-Type: text/plain; charset=iso-8859-1
Content-Transfer-Encoding: quoted-printable

Greetings from Z=FCrich!
--part
Content-Type: application/zip; name*=utf-8''Z%C3%BCrich.zip
Content-Transfer-Encoding: base64

${randomBytes(7_500_000).toString("base64").replace(/.{76}/g, "$&\n")}
--part--`;

await createAccount();
await createAccount(); // This one fails.
await fetchRaw(await deliver(question, answer));
const [largeId] = await deliver(large);
const state = await showInbox();
await openMessage(largeId);

console.log("Delivering a message every second. Kill a node now, or press Ctrl-C to stop.");
watch(state);
for (let number = 1; ; number++) {
  await deliver(`From: Ann <ann@example.org>\nSubject: Reminder ${number}\n\nLunch!`);
  await sleep(1000);
}
