// Has the changes that a customer can make to its warehouse; see ../changes/dialog.js.
import { viewer } from "../access.js";
import { call } from "../api.js";
import * as tenants from "../changes/tenants.js";
import { loaded } from "../parts.js";
import { told } from "../trouble.js";
import { html, useLayoutEffect, useState } from "../ui.js";
import { sentence } from "../words.js";
import * as changes from "./changes.js";
import { choose } from "./choosing.js";
import { resultOf, useAttempts } from "./syncs.js";
import { toolOf } from "./words.js";

const POLL_MS = 700;
const TEST_MS = 75_000; // A test event expires after a minute, and its result may come a little later.
const SINCE = "http.values.since";
// Nodes list the needs by name, but people expect the user before the password.
const FIRST = ["http.url", "http.values.user"];

const subjectOf = ({ destination, tenant }) => ({ destination, tenant });

/** Begins a test. After failures, the circuit breaker would otherwise keep it waiting until it expires. */
async function beginTest(use, options) {
  const sent = await call("SendTestEvent", subjectOf(use), options);
  await call("RetryStuckQueues", subjectOf(use), options);
  return sent;
}

function TestResult({ use, id }) {
  const [expired, setExpired] = useState(false);
  useLayoutEffect(() => {
    const timer = setTimeout(() => setExpired(true), TEST_MS);
    return () => clearTimeout(timer);
  }, []);
  return loaded(useAttempts(use, { ms: POLL_MS }), ({ attempts }) => {
    const attempt = attempts.find((one) => one.message_id === id);
    if (!attempt)
      return expired
        ? html`<p class="notice warn">The test did not run in time. Check the last syncs, or try again later.</p>`
        : html`<p>Testing the connection …</p>`;
    const [tone, word, more] = resultOf(attempt);
    return html`<p class="notice ${tone}"><strong>${sentence(word)}.</strong> ${more}</p>`;
  });
}

export const testConnection = (use) => ({
  label: "Test the connection",
  verb: "Test",
  allowed: viewer.access.may("resend", use),
  method: "SendTestEvent",
  says: () => "This connects to your warehouse and creates any missing tables. It loads no events.",
  make: (_, options) => beginTest(use, options),
  did: (sent) => html`<${TestResult} use=${use} id=${sent.message_id} />`,
});

/** Returns the field for a private CA, which many hosted databases need. */
const caFields = (subject, typed, known) =>
  tenants
    .edit(subject)
    .fields(typed, known)
    .filter((one) => one.key === "http.tls.ca")
    .map((one) => ({
      ...one,
      label: "CA certificate",
      help: "In PEM format. It is needed if no public authority has signed the server's certificate",
      folded: "More options",
      range: undefined,
    }));

export function editConnection(use) {
  const subject = subjectOf(use);
  const base = changes.edit(subject);
  const isNew = use.missing.length > 0;
  const tests = testConnection(use).allowed && !use.disabled;
  return {
    ...base,
    // Only an operator can connect an Iceberg catalog.
    allowed: base.allowed && use.warehouse !== "iceberg",
    label: isNew ? "Connect" : "Edit",
    title: `${isNew ? "Connect" : "Edit"} ${toolOf(use)}`,
    verbOf: () => (isNew ? "Connect" : "Save"),
    fields(typed, known) {
      const fields = base
        .fields(typed, known)
        .filter(({ key }) => /^(http\.(url$|values\.)|consent_categories$)/.test(key));
      return [
        ...fields.filter((one) => FIRST.includes(one.key)),
        ...fields.filter((one) => !FIRST.includes(one.key) && one.key !== SINCE),
        ...fields.filter((one) => one.key === SINCE),
        ...(use.warehouse === "postgres" ? caFields(subject, typed, known) : []),
      ];
    },
    says(form) {
      if (!Object.keys(form.changed()).length) return "No changes yet.";
      if (isNew) return "Your events will be loaded into this warehouse from the next sync on.";
      return SINCE in form.changed()
        ? "The next sync loads your history again from the new start. No row is duplicated."
        : "The next sync uses the new settings.";
    },
    async make(form, options) {
      await call(this.method, this.request(form), options);
      // The settings are saved even if the test cannot begin.
      return tests ? beginTest(use, options).catch((error) => ({ error })) : {};
    },
    did: ({ message_id: id, error }) => html`
      <p>Your settings are saved.</p>
      ${error && html`<p class="notice warn">The connection was not tested. ${told(error)}</p>`}
      ${id && html`<${TestResult} use=${use} id=${id} />`}`,
  };
}

export function chooseEvents(customer, use) {
  const base = choose(customer, use);
  return {
    ...base,
    fields: (typed, known) => base.fields(typed, known).filter((one) => one.key !== "keep_waiting"),
  };
}

export const turn = (use) => ({
  ...changes.turn(subjectOf(use), use.disabled),
  says: () =>
    use.disabled
      ? "Loading resumes where it stopped."
      : "Nothing is loaded until you enable this warehouse again. Your tables stay as they are.",
});

export const retry = (use) => ({
  ...changes.retry(subjectOf(use)),
  says: () => "The failed sync is retried now, instead of at its next scheduled retry.",
  did: () => "The sync is being retried.",
});
