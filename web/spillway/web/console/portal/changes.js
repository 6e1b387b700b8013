// Gives the changes that customers may make their own words, and shorter forms; see ../changes/dialog.js.
import * as deliveries from "../changes/deliveries.js";
import { differences } from "../changes/settings.js";
import { lacking, subscribe, unsubscribe } from "../changes/subscriptions.js";
import * as tenants from "../changes/tenants.js";
import { sendTest } from "../changes/trial.js";
import { name, plural, visible } from "../words.js";
import { waiting } from "./words.js";

const LABELS = {
  target: "Integration", source: "Events of", "http.url": "URL", "http.headers": "Headers", "http.oauth2.token_url": "Token URL",
  "http.oauth2.client_id": "Client id", "http.oauth2.client_secret": "Client secret", "http.oauth2.parameters": "Parameters",
  filter: "Filter",
};
const SENT_AGAIN = (count) => `${plural(count, "event")} will be sent again.`;

function plain(fields, use) {
  const wanted = ({ key, label, required }) =>
    (key === "http.url" ? required || use?.url_per_tenant || use?.has_own_url : key in LABELS || label);
  return fields.filter(wanted).map((field) => ({
    ...field, label: LABELS[field.key] ?? field.label, range: undefined,
    help: field.key === "filter" ? 'Send only the events for which this CEL expression is true, such as `headers.type == "track"`'
      : field.key === "target" ? "" : field.help?.replace(/; required, unless.*/, ""),
  }));
}

function withPlainForm(change, words) {
  return { ...change, wide: false, fields: (typed, known) => plain(change.fields(typed, known), known.use), ...words };
}

export const connect = (customer, use) => withPlainForm(subscribe(customer, use), {
  label: "Connect",
  verb: "Connect",
  says: (form) =>
    differences(`From now on, your events also go to “${name(form.values.target)}”.`, { warnings: lacking(form) }),
  did: () => "It is connected.",
});

export const disconnect = (customer, use) => ({
  ...unsubscribe(customer, use), label: "Disconnect",
  says: () => "It gets no new events. Those that wait are still delivered, and its settings stay.",
  did: () => "It is disconnected.",
});

export const edit = (subject) => withPlainForm(tenants.edit(subject), {
  says(form) {
    const part = ([key, text]) => `${text ? "sets" : "removes"} ${LABELS[key] ?? key.replace(/^http\.(header|value)s\./, "the $1 ")}`;
    const parts = Object.entries(form.changed()).map(part);
    return parts.length ? `This ${visible(parts.join(", "))}. It applies to waiting events, too.` : "Nothing is changed yet.";
  },
  did: () => "Saved.",
});

export const turn = (subject, on) => ({
  ...tenants.disabling(subject, !on), label: on ? "Turn on" : "Turn off",
  says: () => (on ? "Your events are delivered again, also those that wait." : "Your events wait until you turn it on again."),
  did: () => (on ? "It is on." : "It is off."),
});

export const rotate = (subject) => ({
  ...tenants.rotate(subject), says: () => "Requests are signed with a new secret, too. Give it to your receiver within the overlap.",
});

export const test = (subject) => ({
  ...sendTest(subject), waits: (copy) => waiting(copy.explanation)[2],
  says: () => "This sends one sample event, with the header Spillway-Test. If it fails for a minute, it is given up.",
});

export const retry = (subject) => ({
  ...deliveries.retry(subject), says: () => "Failed events are tried again now, without waiting for their next turn.",
  did: () => "They are tried again.",
});

export const putBack = (subject, only) => ({
  ...deliveries.putBack(subject, only), label: only ? "Send again" : "Send all again",
  ...deliveries.counting("redriven", "There is no such failed event.", (count) => `This sends ${plural(count, "failed event")} again.`),
  did: (answer) => SENT_AGAIN(answer.redriven),
});

const replaying = {
  ...deliveries.counting("messages", "No such event is kept.", (count) => `This sends ${plural(count, "delivered event")} again.`),
  did: (answer) => SENT_AGAIN(answer.messages) + deliveries.maySkip(answer.messages),
};

export const sendAgain = (subject, id) => ({ ...deliveries.sendAgain(subject, id), ...replaying });
export const replay = (subject) => ({ ...deliveries.replay(subject), ...replaying });
