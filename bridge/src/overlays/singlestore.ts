import { type Overlay, field } from "../catalog/overlay.ts";

// Access is denied, or the database or the table does not exist.
const ABOUT_SETTINGS = /^(Error (1044|1045|1049|1142|1146)\b|Access denied)/;

export default {
  title: "SingleStore",
  description:
    "Inserts a row for each event through the Data API. Send a test event first, because that " +
    "creates the table. A retry can insert an event twice, with the same messageId.",
  category: "Data and automation",
  settings: {
    host: { help: "The database's host name, without https:// and without a port." },
    port: { host: true },
    username: { help: "A user who may create the table, and insert into it." },
    dbName: { label: "Database", help: "It must exist already." },
    tableName: { label: "Table", help: "A test event creates it if it does not exist." },
  },
  // The package would store a user's traits in place of those of a group.
  rules: [{ action: "send", mapping: { traits: field("traits", "context.traits") }, batch: true }],
  // The package expects UTC, and one time that the database cannot read would fail a whole batch.
  prepare(event) {
    const time = new Date(String(event.timestamp));
    event.timestamp = Number.isNaN(time.getTime()) ? undefined : time.toISOString();
  },
  // The package's check of the password is what creates the table.
  checksKeyInTests: true,
  readResponse({ status, text }) {
    if (status === 400 && ABOUT_SETTINGS.test(text)) return { status: 401, error: text };
  },
} satisfies Overlay;
