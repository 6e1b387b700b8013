// Shows a customer all its integrations: the first page of the portal.
import { call, useCall } from "../api.js";
import { changeButton } from "../changes/dialog.js";
import { offers } from "../changes/subscriptions.js";
import { History, historyOf } from "../history.js";
import { Ask, Heading, Section, href, loaded, table } from "../parts.js";
import { statusOf } from "../requests.js";
import { html } from "../ui.js";
import { useCustomer } from "../uses.js";
import { age, name, number } from "../words.js";
import { connect } from "./changes.js";
import { state, stateOf, titleOf } from "./words.js";

const OFFERED = 1000;

const pageOf = ({ destination, tenant }) => href("show", { destination, tenant });

/** Works as `call`. Returns the `targets` that can be connected, and the `others` that need only settings. */
async function catalogue(_, request, options) {
  const [{ destinations }, targets] = await Promise.all([call("ListDestinations", request, options), offers(options)]);
  return { targets, others: destinations.map((one) => one.name).filter((one) => !targets.some(([target]) => target === one)) };
}

export function Overview({ customer }) {
  const offered = useCall("ListDestinations", { page_size: OFFERED }, { live: false, fetcher: catalogue }).data;
  function show({ destinations: uses, at }) {
    const unused = offered?.others.filter((one) => !uses.some((use) => use.destination === one)) ?? [];
    return html`
      <section>
        ${table(uses, pageOf, "You have no integration yet.", {
          Integration: (use) => html`<a href=${pageOf(use)}>${titleOf(customer, use)}</a>`,
          State: (use) => state(stateOf(use)),
          "Last request": ({ last_attempt: one }) =>
            one && html`${statusOf(one)} <time class="muted">${age(Number(one.start_unix_ms), at)} ago</time>`,
          "Waiting#": (use) => number(use.messages),
          "Failed#": (use) => number(use.dead_letters) + (use.dead_letters_incomplete ? "+" : ""),
        })}
        ${uses.length > 0 && html`
          <${Ask} label="Event id" button="Find" then=${(id) => id.trim() && (location.hash = href("event", { id: id.trim() }))} />`}
      </section>
      ${unused.length > 0 && html`
        <${Section} title="Not in use yet">
          <div class="row">
            ${unused.map((destination) => html`<a href=${pageOf({ destination, tenant: customer })}>${name(destination)}</a>`)}
          </div>
        <//>`}
      ${uses.length > 0 && html`<${History} request=${historyOf(customer, uses)} />`}`;
  }
  return html`
    <${Heading} title="Your integrations">
      ${offered?.targets.length > 0 && changeButton({ ...connect(customer), label: "Add an integration" })}
    <//>
    ${loaded(useCustomer(customer), show)}`;
}
