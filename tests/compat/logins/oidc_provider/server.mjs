// An OpenID provider on loopback that issues access tokens for the client credentials grant.
// Usage: node server.mjs DIRECTORY_WITH_NODE_MODULES PORT JWKS_FILE
// The client id is the user's address, and the requested resource is the audience.
import { readFileSync } from "node:fs";
import { pathToFileURL } from "node:url";

const [directory, port, jwksFile] = process.argv.slice(2);
const library = pathToFileURL(`${directory}/node_modules/oidc-provider/lib/index.js`);
const { default: Provider } = await import(library);

const provider = new Provider(`http://127.0.0.1:${port}`, {
  jwks: JSON.parse(readFileSync(jwksFile)),
  clients: ["alice@example.org", "bob@example.org"].map((address) => ({
    client_id: address,
    client_secret: "secret",
    token_endpoint_auth_method: "client_secret_post",
    grant_types: ["client_credentials"],
    redirect_uris: [],
    response_types: [],
  })),
  features: {
    clientCredentials: { enabled: true },
    devInteractions: { enabled: false },
    resourceIndicators: {
      getResourceServerInfo: (context, resource) => ({
        scope: "mail calendar",
        audience: resource,
        accessTokenFormat: "jwt",
      }),
    },
  },
  ttl: { ClientCredentials: (context) => Number(context.get("lifetime-seconds")) },
  extraTokenClaims: (context, token) => ({ email: token.clientId, email_verified: true }),
});
provider.listen(Number(port), "127.0.0.1");
