// Describes how a customer's tools are switched on and off; see dialog.js. The portal has its own words for that.
import { ownerOf, viewer } from "../access.js";
import { call, useCall } from "../api.js";
import { name } from "../words.js";
import { command, pairs } from "./command.js";
import { dryRun } from "./dialog.js";
import { differences, tenantOf } from "./settings.js";
import { endpointFields } from "./tenants.js";

const ROUTES = 1000; // in which targets are looked for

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
  const empty = !use || use.has_settings ? [] : use.value_names.filter((one) => !values[`http.values.${one}`]);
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
