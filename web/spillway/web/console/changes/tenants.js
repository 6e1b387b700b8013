// Describes the changes of a tenant's settings and secrets; see dialog.js. The portal has its own words for them.
import { viewer } from "../access.js";
import { call } from "../api.js";
import { FIELDS } from "../fields.js";
import { Copyable } from "../parts.js";
import { html } from "../ui.js";
import { subjectName, time } from "../words.js";
import { command, pairs, wordsOf } from "./command.js";
import { dryRun } from "./dialog.js";
import { differences, formOf, tenantOf, textsOf } from "./settings.js";

const FIRST = ["http.url", "http.headers", "http.values"];
const OPERATORS_ONLY = /^http\.(mapping\.|secrets$)/;
const FILTER = { key: "filter", kind: "text", group: "filter", help: "Deliver only the messages for which this CEL expression is true" };

/** Returns the entry of DescribeTenant for a subject. */
async function described({ destination, tenant }, options) {
  const { destinations } = await call("DescribeTenant", { tenant, destinations: [destination] }, options);
  return destinations.find((one) => one.tenant === tenant) ?? { value_names: [] };
}

/** Returns the fields of a tenant's endpoint, with one for each value that the destination's mapping needs. */
export function endpointFields(subject, use, values) {
  const whole = viewer.access.may("admin", { destination: subject.destination });
  const offered = FIELDS.filter((one) => use.http && one.tenant && (whole || !OPERATORS_ONLY.test(one.key)));
  const named = use.value_names.map((one) => ({ key: `http.values.${one}`, label: one, initial: values[`http.values.${one}`] }));
  const others = Object.fromEntries(Object.entries(values).filter(([key]) => !named.some((one) => one.key === key)));
  return [...named, ...formOf(offered, others, FIRST.filter((key) => key !== "http.values" || !named.length))];
}

export const edit = (subject) => ({
  label: "Edit", verb: "Save", allowed: viewer.access.may("manage", subject), wide: true, method: "PatchTenants",
  async load(_, options) {
    const [{ tenant = {} }, use] = await Promise.all([call("GetTenant", subject, options), described(subject, options)]);
    return { etag: tenant.etag, values: textsOf(tenant), use };
  },
  fields: (_, { use, values }) => [...endpointFields(subject, use, values), ...formOf([FILTER], values, [])],
  request: (form) => ({
    destination: subject.destination, update_mask: Object.keys(form.changed()),
    tenants: [{ ...tenantOf(form.changed()), name: subject.tenant, etag: form.known.etag }],
  }),
  async check(form, options) {
    return Object.keys(form.changed()).length ? (await dryRun.call(this, form, options)).changes[0] : { differences: [] };
  },
  ready: (_, answer) => answer.created || answer.differences.length > 0,
  says: (_, answer) =>
    differences(answer.created || answer.differences.length ? `This changes ${subjectName(subject)}:` : "Nothing is changed yet.", answer),
  command: (form) =>
    Object.keys(form.changed()).length > 0 && command("tenant apply", wordsOf(subject), { "--with": pairs(form.changed()) }),
  did: ({ changes: [{ warnings }] }) => differences("Saved. It applies to waiting messages, too.", { warnings }),
});

export const disabling = (subject, disabled) => ({
  allowed: viewer.access.may("manage", subject), method: "PatchTenants",
  request: () => ({ destination: subject.destination, tenants: [{ name: subject.tenant, disabled }], update_mask: ["disabled"] }),
});

export const enable = (subject) => ({
  ...disabling(subject, false), label: "Enable",
  command: () => command("tenant apply", wordsOf(subject), { "--enable": true }),
  says: () => `The messages of ${subjectName(subject)} are delivered again, also those that wait.`,
  did: () => "It is enabled.",
});

export const rotate = (subject) => ({
  label: "New signing secret", verb: "Make the secret", allowed: viewer.access.may("manage", subject), method: "RotateSigningSecret",
  fields: () => [{ key: "overlap", label: "Overlap", initial: "24h", required: true,
    help: "How long the present secrets go on signing beside the new one; 0 ends them at once" }],
  request: ({ values }) => ({ ...subject, overlap: /^\d+$/.test(values.overlap.trim()) ? Number(values.overlap) : values.overlap.trim() }),
  check: dryRun,
  command: ({ values }) => command("secret rotate", wordsOf(subject), {
    "--whole-destination": subject.tenant === undefined, "--overlap": values.overlap.trim() }),
  says: () => `Requests for ${subjectName(subject)} are signed with a new secret, too. Give it to the receiver within the overlap.`,
  did: (answer) => html`
    <${Copyable} label="The new secret" text=${answer.signing_secret} />
    <p>Copy it now: this page does not show it again.</p>
    ${answer.overlap_end_time && html`<p>The secrets before it stop signing at ${time(answer.overlap_end_time)}.</p>`}`,
});
