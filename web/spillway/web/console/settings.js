// Shows the settings of a destination or tenant, without secrets. They are read only on request, as the audit log notes that.
import { useCall } from "./api.js";
import { Folded, facts, loaded } from "./parts.js";
import { html } from "./ui.js";
import { visible } from "./words.js";

const SECRET = /^http\.(headers|signing_secrets|tls|oauth2\.(client_secret|parameters))/;

function flat(value, path) {
  if (value?.concurrency_auto) return flat({ ...value, concurrency_max: "auto", concurrency_auto: false }, path);
  if (typeof value === "object") return Object.entries(value).flatMap(([key, one]) => flat(one, path ? `${path}.${key}` : key));
  if (!value || value === "0" || path === "name" || path === "etag") return [];
  if (SECRET.test(path)) return [[path, "(hidden)"]];
  return [[visible(path), path.endsWith("url") ? value.replace(/\/\/[^/]*@/, "//").replace(/\?.*/, "?…") : visible(String(value))]];
}

function Values({ scope }) {
  const [method, request] = scope.tenant === undefined ? ["GetDestination", { name: scope.destination }] : ["GetTenant", scope];
  return loaded(useCall(method, request, { live: false }), (answer) => {
    const values = flat(answer.destination ?? answer.tenant ?? {}, "");
    return values.length ? facts(values, "facts wide") : html`<p class="muted">It follows the settings of its destination.</p>`;
  });
}

export const Settings = ({ scope }) => html`<${Folded} title="Settings"><${Values} scope=${scope} /><//>`;
