// Describes the changes of a tenant's settings, subscriptions and secrets; see dialog.js. The portal has its own words for them.
import { ownerOf, viewer } from "../access.js";
import { call, useCall } from "../api.js";
import { FIELDS } from "../fields.js";
import { Copyable } from "../parts.js";
import { html } from "../ui.js";
import { name, subjectName, time } from "../words.js";
import { command, pairs, wordsOf } from "./command.js";
import { dryRun } from "./dialog.js";
import { differences, formOf, tenantOf, textsOf } from "./settings.js";

const ROUTES = 1000; // in which targets are looked for
const FIRST = ["http.url", "http.headers", "http.values"];
const OPERATORS_ONLY = /^http\.(mapping\.|secrets$)/;
const FILTER = { key: "filter", kind: "text", group: "filter", help: "Deliver only the messages for which this CEL expression is true" };

/** Returns the entry of DescribeTenant for a subject. */
async function described({ destination, tenant }, options) {
  const { destinations } = await call("DescribeTenant", { tenant, destinations: [destination] }, options);
  return destinations.find((one) => one.tenant === tenant) ?? { value_names: [] };
}

/** Returns the fields of a tenant's endpoint, with one for each value that the destination's mapping needs. */
function endpointFields(subject, use, values) {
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

export const enable = (subject, on) => ({
  label: on ? "Enable" : "Disable", allowed: viewer.access.may("manage", subject), method: "PatchTenants",
  request: () => ({ destination: subject.destination, tenants: [{ name: subject.tenant, disabled: !on }], update_mask: ["disabled"] }),
  command: () => command("tenant apply", wordsOf(subject), { [on ? "--enable" : "--disable"]: true }),
  says: () => (on ? `The messages of ${subjectName(subject)} are delivered again, also those that wait.`
    : `The messages of ${subjectName(subject)} wait until it is enabled. The customer can do that itself.`),
  did: () => (on ? "It is enabled." : "It is disabled."),
});

/** Returns the names of the targets by subscription that the viewer sees, each with its route's source. */
export async function offers(options) {
  const { routes } = await call("ListRoutes", { page_size: ROUTES }, options);
  return routes.flatMap(({ source, targets }) => targets.filter((one) => one.by_subscription).map((one) => [one.destination, source]));
}

/** Returns the tool, the route and the endpoint that a form of `subscribe` means. "#2" and so on end the names of further endpoints. */
function chosen({ values, known }) {
  const [, source] = known.all.find(([one]) => one === values.target);
  return { source: values.source ?? source, target: values.target + (values.endpoint > 1 ? `#${values.endpoint}` : "") };
}

function subscribeFields(tenant, { target, source, endpoint }, { all, uses }) {
  const tool = { key: "target", label: "Tool", choices: [...new Set(all.map(([one]) => one))].sort(), required: true,
    help: all.length ? "" : "No route has a target by subscription" };
  if (!target || uses?.[0]?.destination !== target) return [tool];
  const sources = all.filter(([one]) => one === target).map(([, one]) => one);
  const most = (uses[0].url_per_tenant || !viewer.customer) && uses[0].endpoints_max; // a link cannot leave a shared URL
  const numbers = Array.from({ length: most || 1 }, (_, i) => String(i + 1));
  const useOf = (number) => uses.find((one) => one.tenant === (number > 1 ? `${tenant}#${number}` : tenant));
  const free = endpoint ?? numbers.find((number) => !useOf(number)?.subscribed) ?? "1";
  const needsUrl = !useOf(free)?.has_own_url && (uses[0].url_per_tenant || free > 1);
  return [
    tool,
    ...(sources.length > 1 ? [{ key: "source", label: "Route", choices: sources, initial: source ?? sources[0], required: true }] : []),
    ...(numbers.length > 1 ? [{ key: "endpoint", label: "Endpoint", choices: numbers, initial: free, required: true }] : []),
    ...endpointFields(uses[0], uses[0], {}).filter((field) => !field.folded)
      .map((field) => ({ ...field, required: field.key === "http.url" && needsUrl }))];
}

/** Returns a warning if a new endpoint lacks values that its mapping reads. It may do without them. */
export function lacking({ values, known: { uses: [use] } }) {
  const empty = use.has_settings ? [] : use.value_names.filter((one) => !values[`http.values.${one}`]);
  return empty.length ? [`Without ${empty.join(" and ")}, its requests may fail.`] : [];
}

/** `use` is the entry of DescribeTenant that is chosen at first. */
export function subscribe(tenant, use) {
  const first = !use ? {}
    : { target: use.destination, source: use.source || use.offered_by, endpoint: use.tenant.slice(tenant.length + 1) || "1" };
  const choice = (typed) => ("target" in typed ? typed : { ...first, ...typed });
  const entries = (form, prefix) => pairs(form.changed(prefix)).map((one) => one.slice(prefix.length));
  return {
    label: use ? "Switch on" : "Switch on a tool", verb: "Switch on", allowed: viewer.access.maySomewhere("manage", tenant),
    method: "PatchTenants", reloads: "target", check: dryRun,
    async load(typed, options) {
      const { target } = choice(typed);
      const describing = target && call("DescribeTenant", { tenant, destinations: [target] }, options);
      const [all, found] = await Promise.all([offers(options), describing]);
      return { all, uses: found?.destinations, use: found?.destinations?.[0] };
    },
    fields(typed, known) {
      const [tool, ...others] = subscribeFields(tenant, choice(typed), known);
      return [{ ...tool, initial: first.target }, ...others];
    },
    request: (form) => ({
      destination: chosen(form).source,
      tenants: [{ name: tenant, subscriptions: { [chosen(form).target]: tenantOf(form.changed("http.")) } }],
    }),
    command: (form) => command("subscribe", [chosen(form).source, tenant, chosen(form).target], {
      "--url": form.changed()["http.url"], "--header": entries(form, "http.headers."), "--value": entries(form, "http.values."),
    }),
    says: (form, { changes: [change] }) => differences(
      `From now on, “${name(chosen(form).target)}” gets what “${name(tenant)}” sends to “${name(chosen(form).source)}”.`,
      { ...change, warnings: [...lacking(form), ...change.warnings] }),
    did: ({ changes: [{ warnings }] }) => differences("It is switched on.", { warnings }),
  };
}

/** Returns the filter of the subscription in an entry of DescribeTenant, once it is known. */
export function useSubscriptionFilter(use) {
  const owner = use?.endpoints_max ? ownerOf(use.tenant) : use?.tenant;
  const fetcher = (...given) => (use?.source ? call(...given) : Promise.resolve({}));
  const { data } = useCall("GetTenant", { destination: use?.source, tenant: owner }, { live: false, fetcher });
  return data?.tenant?.subscriptions[use.destination + use.tenant.slice(owner.length)]?.filter;
}

/** `use` is an entry of DescribeTenant, of the customer `tenant` or of a further endpoint of it. */
export function unsubscribe(tenant, use) {
  const target = use.destination + use.tenant.slice(tenant.length);
  return {
    label: "Switch off", method: "PatchTenants",
    allowed: [use.source, use.destination].every((destination) => viewer.access.may("manage", { destination, tenant })),
    request: () => ({ destination: use.source, tenants: [{ name: tenant }], update_mask: [`subscriptions.\`${target}\``] }),
    command: () => command("unsubscribe", [use.source, tenant, target]),
    says: () => `“${name(target)}” gets no new events of “${name(tenant)}”. Waiting ones are still delivered; its settings stay.`,
    did: () => "It is switched off.",
  };
}

export const rotate = (subject) => ({
  label: "New signing secret", verb: "Make the secret", allowed: viewer.access.may("manage", subject), method: "RotateSigningSecret",
  fields: () => [{ key: "overlap", label: "Overlap", initial: "24h", required: true,
    help: "How long the present secrets go on signing beside the new one; 0 ends them at once" }],
  request: ({ values }) => ({ ...subject, overlap: /^\d+$/.test(values.overlap.trim()) ? Number(values.overlap) : values.overlap.trim() }),
  check: dryRun,
  command: ({ values }) => command("secret rotate", wordsOf(subject), { "--overlap": values.overlap.trim() }),
  says: () => `Requests for ${subjectName(subject)} are signed with a new secret, too. Give it to the receiver within the overlap.`,
  did: (answer) => html`
    <${Copyable} label="The new secret" text=${answer.signing_secret} />
    <p>Copy it now: this page does not show it again.</p>
    ${answer.overlap_end_time && html`<p>The secrets before it stop signing at ${time(answer.overlap_end_time)}.</p>`}`,
});
