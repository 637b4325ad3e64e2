// A help desk for one team mailbox, with commands on standard input. See docs/services.md.
import { readFile } from "node:fs/promises";
import { basename } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { status } from "@grpc/grpc-js";
import { connect, newRequestId } from "./connect.js";

const HELP = `login NAME PASSWORD   Log in with an address or an alias.
inbox                 List the 50 newest threads.
search TEXT           Search all mailboxes, for example for from:anna "paper jam".
open THREAD           Show a thread, and mark it as read.
attach FILE           Add a file to the next reply.
bcc ADDRESS           Add a blind copy to the next reply.
discard               Remove those files and blind copies.
reply MESSAGE TEXT    Answer a message as the team.
sent                  Show the status of the 20 newest replies, including bounces.`;

const [certs, accountId, teamName, target = "127.0.0.1:7400"] = process.argv.slice(2);
if (!teamName) {
  console.error("Usage: node helpdesk.js CERTS TEAM_ACCOUNT DISPLAY_NAME [HOST:PORT]");
  process.exit(2);
}
const api = connect(target, certs, "desk");
let principal;
let draft = { attachments: [], bcc: [] };

// With the principal, the store enforces the agent's rights as well as those of the certificate.
const read = (method, request) => retry(method, { accountId, readOptions: { principal }, ...request });
const write = (method, request) =>
  retry(method, { accountId, requestId: newRequestId(), writeOptions: { principal }, ...request });

// Mail comes from strangers, whose control characters must not reach the terminal.
const print = (line) => console.log(line.replace(/\p{Cc}/gu, " "));
const getReason = (error) => error.metadata?.get("x-mailraft-reason")[0];
const splitFirstWord = (text) => text.match(/^\s*(\S*)\s*(.*)$/s).slice(1);

function describe(message) {
  const { fromAddrs, subject } = message.derived.envelope;
  const authors = fromAddrs.map(({ name, mailbox, host }) => name || `${mailbox}@${host}`);
  return `${authors.join(", ")}: ${subject}`;
}

// Every attempt has the same request ID, so a customer never gets a reply twice.
async function retry(method, request) {
  for (;;) {
    try {
      return await method(request);
    } catch (error) {
      if (![status.UNAVAILABLE, status.DEADLINE_EXCEEDED].includes(error.code)) throw error;
      print(`retrying: ${error.details}`);
      await sleep(1000);
    }
  }
}

function exitWithError(error) {
  console.error(`The session has ended: ${error.message}`);
  process.exit(1);
}

// A login has no session on the server, so the service must notice a revoked login or changed groups.
async function refreshPrincipal({ loginState, externalPassword }, credentials) {
  const { user, loginChecked } = await retry(api.resolveUser, { name: principal.accountId, loginState });
  if (!loginChecked) throw new Error("The gateway is too old to check the login.");
  if (externalPassword) await retry(api.logIn, credentials);
  principal = user.principal;
}

// The feed takes no principal, so the agent is told only of the messages that the agent can read.
async function announce({ messageId, threadId, state }) {
  try {
    const { message } = await read(api.getDisplayMessage, { messageId, readOptions: { principal, minState: state } });
    print(`new mail: ${threadId} ${describe(message)}`);
  } catch (error) {
    if (getReason(error) !== "MESSAGE_NOT_FOUND") throw error;
  }
}

async function followNewMail() {
  const filter = { accountIds: [accountId], causes: ["CHANGE_CAUSE_DELIVERED"], mailboxRoles: ["MAILBOX_ROLE_INBOX"] };
  let cursor = "";
  async function resume() {
    for await (const response of api.watchFeed({ cursor, filter })) {
      if (!cursor) print("watching for new mail");
      for (const event of response.events) await announce(event);
      if (response.accountDeletions?.length) throw new Error(`${accountId} was renamed or deleted.`);
      cursor = response.cursor;
    }
  }
  for (;;) await retry(resume);
}

async function listThreads(query) {
  const request = { query: { ...query, collapseThreads: true }, includeSnippets: Boolean(query.filter) };
  const { rows, total } = await read(api.queryMessages, request);
  for (const { message, thread, snippet } of rows) {
    print(`${thread.id} ${describe(message)} (${thread.unreadMessages} of ${thread.totalMessages} unread)`);
    print(`  ${snippet?.body?.text || thread.preview}`);
  }
  print(`threads: ${total}`);
}

const commands = {
  async login(argument) {
    if (principal) throw new Error("You are already logged in.");
    const [name, password] = splitFirstWord(argument);
    const { user, ...login } = await retry(api.logIn, { name, password });
    if (!user.shares.some((share) => share.accountId === accountId)) {
      throw new Error(user.incomplete ? "Try again later." : `You have no access to ${accountId}.`);
    }
    principal = user.principal;
    print(`logged in as ${principal.accountId}`);
    setInterval(() => refreshPrincipal(login, { name, password }).catch(exitWithError), 120_000);
    followNewMail().catch(exitWithError);
  },
  inbox: () => listThreads({ mailboxRole: "MAILBOX_ROLE_INBOX" }),
  search: (text) => listThreads({ filter: { search: { text } } }),
  async open(threadId) {
    let pageToken = "";
    do {
      const page = await read(api.getDisplayThread, { threadId, pageToken, convertHtml: true });
      for (const { message, textBody, attachments, error } of page.messages) {
        print(`${message.id} ${describe(message)}`);
        const text = error || textBody.map((part) => part.text).join("\n");
        for (const line of text.trimEnd().split("\n")) print(`  ${line}`);
        for (const part of attachments) print(`  attachment: ${part.name || part.mediaType} (${part.sizeBytes} bytes)`);
      }
      // Selecting the thread would also mark a message that has arrived since the read.
      const ids = page.messages.map(({ message }) => message.id);
      await write(api.modifyKeywords, { messages: { ids: { ids } }, add: ["$seen"] });
      pageToken = page.nextPageToken;
    } while (pageToken);
  },
  attach: async (path) => draft.attachments.push({ name: basename(path), data: await readFile(path) }),
  bcc: (email) => draft.bcc.push({ email }),
  discard() {
    draft = { attachments: [], bcc: [] };
  },
  async reply(argument) {
    const [messageId, text] = splitFirstWord(argument);
    if (!text) throw new Error("A reply needs a message ID and a text.");
    const fields = { ...draft, fromAddress: { name: teamName }, reply: { messageId, quote: true }, text };
    const { submission } = await write(api.sendMessage, { fields });
    commands.discard();
    print(`queued for ${submission.recipients.map(({ email }) => email).join(", ")}`);
  },
  async sent() {
    const { submissions } = await read(api.listSubmissions, { pageSize: 20 });
    for (const { threadId, recipients } of submissions) {
      for (const { email, state, statusCode, detail } of recipients) {
        print(`${threadId} ${email} ${state.replace("RECIPIENT_STATE_", "")} ${statusCode} ${detail}`);
      }
    }
  },
};

console.log(HELP);
for await (const line of createInterface({ input: process.stdin })) {
  const [name, argument] = splitFirstWord(line);
  try {
    if (!Object.hasOwn(commands, name)) throw new Error(`The commands are ${Object.keys(commands).join(", ")}.`);
    // A call without a principal would have all rights of the certificate.
    if (!principal && name !== "login") throw new Error("Log in first.");
    await commands[name](argument);
    print("ok");
  } catch (error) {
    print(`error: ${error.details ?? error.message}`);
  }
}
process.exit();
