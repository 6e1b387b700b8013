// Connects a tool, and calls it connected only once a test event has arrived; see ../changes/dialog.js.
import { viewer } from "../access.js";
import { call, refresh, useCall } from "../api.js";
import { listsEvents } from "../changes/needs.js";
import { tenantOf } from "../changes/settings.js";
import { subscribe } from "../changes/subscriptions.js";
import { fateOf } from "../finding.js";
import { Copyable, loaded } from "../parts.js";
import { told } from "../trouble.js";
import { html, useLayoutEffect, useState } from "../ui.js";
import { name, visible } from "../words.js";
import { tickFields, tickedIn } from "./choosing.js";
import { customersFields, lacksLogin, logsIn, needsOf } from "./forms.js";
import { logIn } from "./login.js";
import { catalogue, sentNames } from "./tools.js";
import { warningNotices } from "./warnings.js";
import { lackingIn, reasonOf, toolOf, waiting } from "./words.js";

const POLL_MS = 700;

/** Follows a test event. `request` is that of SearchMessages. */
function Arrival({ request }) {
  const [end, setEnd] = useState();
  const copy = useCall("SearchMessages", request, { ms: POLL_MS, live: !end, after: end }).data?.messages[0];
  const fate = end ?? (copy && fateOf(copy));
  useLayoutEffect(() => {
    if (!["delivered", "skipped", "discarded", "dead_letter"].includes(fate)) return;
    setEnd(fate);
    refresh();
  }, [fate]);
  if (fate === "delivered") return html`<p class="notice good"><strong>It is connected.</strong> The test event has arrived.</p>`;
  if (fate === "skipped") return html`<p class="notice warn">It is saved, but a filter left the test event out, so nothing was tried.</p>`;
  const failed = copy?.attempts.find((one) => one.failed);
  const why = failed ? visible(`${failed.status ? `HTTP ${failed.status}` : "No response"}: ${failed.answer}`)
    : copy?.reason && reasonOf(copy.reason);
  if (!why && !end) return html`<p>Waiting for the test event … ${copy?.explanation && waiting(copy.explanation)[2]}</p>`;
  return html`
    <p class="notice bad"><strong>The test event has not arrived.</strong> Your settings are saved; check them under Edit.</p>
    ${why && html`<pre>${why}</pre>`}`;
}

/** Follows the test event that was `sent`. Otherwise it sends one: `now`, or when the customer is ready. */
function Trial({ subject, sent, now }) {
  const [{ test, error, busy }, setState] = useState({ test: sent, busy: now });
  function send() {
    setState({ busy: true });
    call("SendTestEvent", subject).then((made) => setState({ test: made }), (failure) => setState({ error: failure }));
  }
  useLayoutEffect(() => void (now && !sent && send()), []);
  if (test) return html`<${Arrival} request=${{ ...subject, message_id: test.message_id, key: test.key }} />`;
  return busy ? html`<p>Sending a test event …</p>` : html`
    ${error && html`<p class="notice bad">${told(error)}</p>`}
    <p><button type="button" class="main" onClick=${send}>Send a test event</button></p>`;
}

export const ExternalId = ({ subject }) => loaded(useCall("GetTenant", subject, { live: false }), ({ tenant }) =>
  tenant?.http?.aws?.external_id && html`
    <${Copyable} label="External id" text=${tenant.http.aws.external_id} />
    <p>The role's trust policy must require it as <code>sts:ExternalId</code>.</p>`);

/** Shows the secrets in an answer of PatchTenants. */
export const signingSecrets = (answer) => Object.values(answer?.changes[0].signing_secrets ?? {}).map((secret) => html`
  <${Copyable} label="Signing secret" text=${secret} />
  <p>Your receiver can verify each request with it. Copy it now: it is not shown again.</p>`);

/** Says what is left to do once the form is saved. A login may still be under way, in a window that was cut off from this one. */
function Saved({ customer, subject, answer, test }) {
  const described = useCall("DescribeTenant", { tenant: customer, destinations: [subject.destination] });
  const secrets = signingSecrets(answer);
  function show({ destinations }) {
    const use = destinations.find((one) => one.tenant === subject.tenant);
    if (!use) return html`<p>There is no such integration.</p>`;
    if (test) return html`<${Trial} subject=${subject} sent=${test} />`;
    if (lacksLogin(use)) return html`<p class="notice warn">It is not connected: the login was not finished.</p>`;
    if (use.missing.length) return html`<p class="notice warn">It is not connected yet. It needs: ${lackingIn(use)}.</p>`;
    if (!needsOf(use).length && !logsIn(use)) return html`<p>It is connected.</p>`;
    const role = needsOf(use).some((one) => one.part === "aws" && one.given);
    return html`
      ${role && html`<p>It is saved. One step is left, in your AWS account.</p><${ExternalId} subject=${subject} />`}
      <${Trial} subject=${subject} now=${!role && !use.has_own_url && !logsIn(use)} />`;
  }
  return html`${secrets}${loaded(described, show)}`;
}

const toolField = (tools) => ({
  key: "target", label: "Integration", required: true,
  control: (text, set, more) => html`
    <select value=${text} onInput=${(event) => set(event.currentTarget.value)} ...${more}>
      <option value="">–</option>
      ${tools.filter((one) => one.source).map((one) => html`<option value=${one.name}>${name(one.title)}</option>`)}
    </select>`,
});

/** With `given`, an entry of DescribeTenant, the tool is fixed. */
export function connect(customer, given) {
  const base = subscribe(customer, given);
  const tenantIn = ({ endpoint }) => (endpoint > 1 ? `${customer}#${endpoint}` : customer);
  const useIn = ({ uses: [first] = [] }, values) => first && (first.tenant === tenantIn(values) ? first
    : { ...first, tenant: tenantIn(values), source: "", subscribed: false, // a further endpoint has nothing of the first
      setup: first.setup && { ...first.setup, needs: needsOf(first).map((one) => ({ ...one, given: false, value: "" })) } });
  const chosen = (known, values) => known.uses?.find((one) => one.tenant === tenantIn(values)) ?? useIn(known, values);
  return {
    ...base, label: "Connect", title: given && `Connect ${toolOf(given)}`,
    verbOf: ({ known, values }) => (known && lacksLogin(chosen(known, values)) ? `Connect with ${toolOf(known.use)}` : "Connect"),
    async load(typed, options) {
      const [known, tools] = await Promise.all([base.load(typed, options), catalogue(options)]);
      return { ...known, tools, sent: known.use ? await sentNames(customer, known.use, options) : [] };
    },
    fields(typed, known) {
      const [, ...fields] = base.fields(typed, known);
      const tool = given ? [] : [{ ...toolField(known.tools), help: known.use?.setup?.description }];
      if (!known.use || known.use.destination !== (given?.destination ?? typed.target)) return tool;
      const use = chosen(known, { endpoint: typed.endpoint ?? fields.find((one) => one.key === "endpoint")?.initial });
      const own = customersFields(fields, use);
      const url = fields.some((one) => one.key === "http.url" && one.required);
      return [...tool, ...own.map((one) => (one.key === "http.url" && url ? { ...one, required: true } : one)),
        ...(use.source || listsEvents(use) ? [] : tickFields(known.sent, [], "Choose events"))];
    },
    request(form) {
      const use = chosen(form.known, form.values);
      // The login's window switches the subscription on, so that no event waits for a login that never comes.
      const disabled = lacksLogin(use) && !use.subscribed;
      const subscription = { ...tenantOf(form.changed("http.")), events: tickedIn(form.values), disabled };
      return {
        destination: form.values.source ?? form.known.tools.find((one) => one.name === use.destination).source,
        tenants: [{ name: customer, subscriptions: { [use.destination + use.tenant.slice(customer.length)]: subscription } }],
      };
    },
    async make(form, options) {
      const [request, use] = [this.request(form), chosen(form.known, form.values)];
      const subject = { destination: use.destination, tenant: use.tenant };
      const login = lacksLogin(use) && logIn({ ...subject, source: request.destination });
      const [answer, test] = await Promise.all([call(this.method, request, options), login]);
      return { subject, answer, test };
    },
    says({ known, values }, { changes: [tried] }) {
      const use = chosen(known, values);
      const empty = use.has_settings || needsOf(use).length ? [] : use.value_names.filter((one) => !values[`http.values.${one}`]);
      return html`
        ${warningNotices(tried.setting_warnings)}
        ${empty.length > 0 && html`<p class="notice warn">Without ${empty.join(" and ")}, its requests may fail.</p>`}
        ${lacksLogin(use) ? `A window opens, in which you log in to ${toolOf(use)} and allow access.`
          : `From now on, your events also go to ${toolOf(use)}.`}
        ${(needsOf(use).length > 0 || logsIn(use)) && " A test event checks the connection."}`;
    },
    did: (done) => html`<${Saved} customer=${customer} ...${done} />`,
  };
}

/** Renews the login of a tool, or gives the first to one that needs no subscription. */
export function authorize(customer, use) {
  const subject = { destination: use.destination, tenant: use.tenant };
  return {
    label: ["LOGIN_STATUS_ENDED", "LOGIN_STATUS_GIVEN"].includes(use.login) ? "Connect again" : `Connect with ${toolOf(use)}`,
    verb: `Connect with ${toolOf(use)}`, allowed: viewer.access.may("manage", subject), method: "BeginLogin",
    says: () => `A window opens, in which you log in to ${toolOf(use)} and allow access. Events that wait are then delivered.`,
    make: () => logIn(subject),
    did: (test) => html`<${Saved} customer=${customer} subject=${subject} test=${test} />`,
  };
}
