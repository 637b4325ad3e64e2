// Reads a message from standard input, and prints the fields that test_helpdesk.py compares.
import { buffer } from "node:stream/consumers";
import PostalMime from "postal-mime";

const message = await PostalMime.parse(await buffer(process.stdin));
const fields = {
  from: [[message.from.name, message.from.address]],
  to: message.to.map(({ name, address }) => [name, address]),
  bcc: message.bcc ?? null,
  subject: message.subject,
  in_reply_to: message.inReplyTo,
  first_line: message.text.split(/\r?\n/)[0],
  attachments: message.attachments.map(({ filename, content }) => [filename, Buffer.from(content).toString("hex")]),
};
console.log(JSON.stringify(fields));
