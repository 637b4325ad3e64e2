// Brings a cache file up to date, and prints the subjects of the Emails that it has downloaded.
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { JamClient } from "jmap-jam";

const [sessionUrl, login, cacheFile] = process.argv.slice(2);

// The library knows only Bearer tokens, which would need an OpenID provider.
const plainFetch = globalThis.fetch;
globalThis.fetch = (url, options) => {
  const headers = new Headers(options.headers);
  headers.set("Authorization", `Basic ${btoa(login)}`);
  return plainFetch(url, { ...options, headers });
};

const jam = new JamClient({ sessionUrl, bearerToken: "unused" });
const cache = existsSync(cacheFile)
  ? JSON.parse(readFileSync(cacheFile))
  : { accountId: await jam.getPrimaryAccount(), emails: {} };
const { accountId, emails } = cache;

async function listIds() {
  if (cache.state) {
    try {
      const [changes] = await jam.api.Email.changes({ accountId, sinceState: cache.state });
      const ids = [...Object.keys(emails), ...changes.created];
      return ids.filter((id) => !changes.destroyed.includes(id));
    } catch (error) {
      // RFC 8620 section 5.2 lets a server refuse a state. Any other error ends the program.
      if (error.type !== "cannotCalculateChanges") throw error;
    }
  }
  const [found] = await jam.api.Email.query({ accountId });
  return found.ids;
}

const ids = await listIds();
const [current] = await jam.api.Email.get({ accountId, ids, properties: ["subject", "blobId"] });
const downloaded = [];
cache.emails = {};
cache.state = current.state;
for (const { id, subject, blobId } of current.list) {
  if (!(id in emails)) {
    const blob = { accountId, blobId, mimeType: "message/rfc822", fileName: "mail.eml" };
    const response = await jam.downloadBlob(blob);
    downloaded.push(/^Subject: (.*)$/m.exec(await response.text())[1]);
  } else if (emails[id] !== subject) {
    throw new Error(`${id} was "${emails[id]}", and is now "${subject}"`);
  }
  cache.emails[id] = subject;
}
writeFileSync(cacheFile, JSON.stringify(cache));
console.log(JSON.stringify(downloaded));
