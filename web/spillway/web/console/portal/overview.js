// Shows a customer all its integrations, the tools that it can add, and its deliveries: the first page of the portal.
import { changeButton } from "../changes/dialog.js";
import { History, historyOf } from "../history.js";
import { Ask, Heading, badge, href, loaded } from "../parts.js";
import { html } from "../ui.js";
import { useCustomer } from "../uses.js";
import { name, number, visible } from "../words.js";
import { connect } from "./connecting.js";
import { Log, nextStep } from "./integration.js";
import { inTools, titlesOf, useCatalogue, useLately } from "./tools.js";
import { editConnection } from "./warehouse_changes.js";
import { warningWords } from "./warnings.js";
import { stateOf, titleOf, untold } from "./words.js";

const Card = ({ subject: { destination, tenant }, title, description, children }) => html`
  <li class="card">
    <div class="tool">
      <span class="monogram" aria-hidden="true">${[...title][0].toUpperCase()}</span>
      <h3><a href=${href("show", { destination, tenant })}>${title}</a></h3>
    </div>
    ${description && html`<p class="muted">${visible(description)}</p>`}
    ${children}
  </li>`;

function Used({ customer, use }) {
  const lately = useLately(customer, use);
  const [tone, word, more] = stateOf(use, lately);
  const counts = [
    use.messages > 0 && `${number(use.messages)} waiting`,
    use.dead_letters > 0 &&
      `${number(use.dead_letters)}${use.dead_letters_incomplete ? "+" : ""} failed`,
  ].filter((text) => text && !use.warehouse);
  return html`
    <${Card} subject=${use} title=${titleOf(customer, use)} description=${use.setup?.description}>
      <div class="state" aria-busy=${!lately.data && !lately.error}>
        ${badge(tone, word)} <span class="muted small">${counts.join(", ")}</span>${more && html`<p class="small">${more}</p>`}
        ${untold(lately, more)
          .slice(0, 1)
          .map((one) => html`<p class="small">${warningWords(one)}</p>`)}
      </div>
      ${changeButton(nextStep(customer, use))}
    <//>`;
}

export function Overview({ customer }) {
  const catalogue = useCatalogue();
  const tools = catalogue.data ?? [];
  const byTitle = (a, b) => titleOf(customer, a).localeCompare(titleOf(customer, b));
  const usedCard = (use) =>
    html`<${Used} key=${`${use.destination} ${use.tenant}`} customer=${customer} use=${use} />`;
  function unusedCard({ name: destination, title, description, source, warehouse }) {
    const use = { destination, tenant: customer, offered_by: source, setup: { title } };
    return html`
      <${Card} key=${destination} subject=${use} title=${name(title)} description=${description}>
        ${source && changeButton(connect(customer, use))}
        ${warehouse && changeButton(editConnection({ ...use, warehouse, missing: ["url"] }))}
      <//>`;
  }
  function show({ destinations }) {
    const uses = inTools(destinations, catalogue.data);
    // A warehouse's messages are syncs, which its own page lists.
    const delivered = uses.filter((one) => !one.warehouse);
    const unused = tools.filter((one) => !uses.some((use) => use.destination === one.name));
    const logged = tools.filter((one) => delivered.some((use) => use.destination === one.name));
    return html`
      <h2 class=${uses.length > 0 ? "unseen" : "muted"}>${uses.length > 0 ? "In use" : "You have no integrations yet."}</h2>
      ${uses.length > 0 && html`<ul class="cards">${[...uses].sort(byTitle).map(usedCard)}</ul>`}
      ${unused.length > 0 && html`<h2>Available</h2><ul class="cards">${unused.map(unusedCard)}</ul>`}
      ${
        delivered.length > 0 &&
        html`
        <${Log} tenant=${customer} uses=${uses} titles=${titlesOf(logged)}>
          <${Ask} label="Event id" button="Find" then=${(id) => id.trim() && (location.hash = href("event", { id: id.trim() }))} />
        <//>
        <${History} request=${historyOf(customer, delivered)} />`
      }`;
  }
  const described = useCustomer(customer);
  return html`
    <${Heading} title="Your integrations">
      ${tools.some((one) => one.source) && changeButton({ ...connect(customer), label: "Add an integration" })}
    <//>
    ${loaded(catalogue, () => null)}
    ${(catalogue.data || catalogue.error) && loaded(described, show)}`;
}
