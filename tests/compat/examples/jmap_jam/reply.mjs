// Answers the newest mail with an attachment, and prints what it has read as JSON.
import { JamClient } from "jmap-jam";

const [sessionUrl, bearerToken] = process.argv.slice(2);
const jam = new JamClient({ sessionUrl, bearerToken });
const accountId = await jam.getPrimaryAccount();

const [read] = await jam.requestMany((calls) => {
  const newest = calls.Email.query({ accountId, limit: 1 });
  return {
    newest,
    emails: calls.Email.get({ accountId, ids: newest.$ref("/ids"), fetchTextBodyValues: true }),
    sent: calls.Mailbox.query({ accountId, filter: { role: "sent" } }),
    identities: calls.Identity.get({ accountId }),
  };
});
const [original] = read.emails.list;
const [identity] = read.identities.list;

const { blobId } = await jam.uploadBlob(accountId, new Blob(["one,two"], { type: "text/csv" }));
const reply = {
  mailboxIds: { [read.sent.ids[0]]: true },
  from: [{ email: identity.email }],
  to: original.from,
  subject: `Re: ${original.subject}`,
  inReplyTo: original.messageId,
  textBody: [{ partId: "text" }],
  bodyValues: { text: { value: "Here is the table." } },
  attachments: [{ blobId, type: "text/csv", name: "table.csv" }],
};
const [{ created }] = await jam.api.Email.set({ accountId, create: { reply } });
const submission = { identityId: identity.id, emailId: created.reply.id };
await jam.api.EmailSubmission.set({ accountId, create: { submission } });
const download = await jam.downloadBlob({ accountId, blobId, mimeType: "text/csv", fileName: "a" });

console.log(
  JSON.stringify({
    text: original.bodyValues[original.textBody[0].partId].value,
    isSameThread: created.reply.threadId === original.threadId,
    downloaded: await download.text(),
  }),
);
