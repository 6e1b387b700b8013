// Makes a customer's form for a tool from what its destination declares. Without a declaration, it shortens the operators' form.
import { html } from "../ui.js";

export const LABELS = {
  source: "Events of", "http.url": "URL", "http.headers": "Headers", "http.oauth2.token_url": "Token URL",
  "http.oauth2.client_id": "Client id", "http.oauth2.client_secret": "Client secret", "http.oauth2.parameters": "Parameters",
  filter: "Filter",
};
const MORE = "More options";
const FILTER_HELP = 'Send only the events for which this CEL expression is true, such as `headers.type == "track"`';

export const needsOf = (use) => use?.setup?.needs ?? [];

/** Returns whether the customer logs in at the tool. `use` is an entry of DescribeTenant. */
export const logsIn = (use) => Boolean(use?.login) && use.login !== "LOGIN_STATUS_UNSPECIFIED";
export const lacksLogin = (use) => ["LOGIN_STATUS_MISSING", "LOGIN_STATUS_ENDED"].includes(use?.login);

/** Browsers must not offer the password of the company's site here. */
const password = (given) => (text, set, more) => html`
  <input type="password" autocomplete="new-password" placeholder=${given ? "Saved. Type to replace it" : ""} value=${text} ...${more}
    onInput=${(event) => set(event.currentTarget.value)} />`;

function fieldsOfNeed({ part, label, help, required, secret, given, value }, stored) {
  const key = part === "aws" ? "http.aws.role_arn" : `http.${part}`;
  const hidden = given && !value; // it stays as it is while the field is empty
  const field = { key, label, help: required ? help : `Optional. ${help}`, initial: value, required: required && !hidden,
    control: secret || hidden ? password(given) : undefined };
  const signing = (name, title) =>
    ({ key: `http.aws.${name}`, label: title, initial: stored(`http.aws.${name}`), folded: MORE, help: "Usually not needed" });
  return part === "aws" ? [field, signing("region", "AWS region"), signing("service", "AWS service")] : [field];
}

/** `fields` are those of the operators' form, and `stored` the texts of the tenant's settings. */
export function customersFields(fields, use, stored = {}) {
  const needs = needsOf(use);
  const declared = needs.filter((one) => one.part !== "oauth2").flatMap((one) => fieldsOfNeed(one, (key) => stored[key]));
  const asks = (prefix) => needs.some((one) => one.part.startsWith(prefix));
  function wanted({ key, label, required, initial }) {
    if (key === "target" || declared.some((one) => one.key === key)) return false;
    if (key === "http.url") return required || use?.url_per_tenant || use?.has_own_url;
    if (key.startsWith("http.oauth2.")) return key in LABELS && !logsIn(use) && (!needs.length || asks("oauth2"));
    if (key === "http.headers") return !(needs.length || logsIn(use)) || (use.url_per_tenant && !asks("headers."));
    if (key === "filter") return !needs.length || initial;
    return key in LABELS || ["endpoint", "keep_waiting"].includes(key) || (label && key.startsWith("http.values."));
  }
  const plain = fields.filter(wanted).map((field) => ({
    ...field, label: LABELS[field.key] ?? field.label, range: undefined,
    help: field.key === "filter" ? FILTER_HELP : field.help?.replace(/; required, unless.*/, ""),
  }));
  const first = (field) => ["source", "endpoint", "http.url"].includes(field.key);
  return [...plain.filter(first), ...declared, ...plain.filter((one) => !first(one))];
}
