// Lists the events that a tenant's tracking plan holds, and says how they are released.
import { viewer } from "../access.js";
import { call, filling, useCall } from "../api.js";
import { skipEvent, skipHeld } from "../changes/deliveries.js";
import { changeButton } from "../changes/dialog.js";
import { Paged, Section, eventHref, isHeadOf, loaded, table } from "../parts.js";
import { html } from "../ui.js";
import { violationsIn } from "../violation_words.js";
import { age, name, number } from "../words.js";

const POLL_MS = 5000;
const PAGE_SIZE = 50;
const RECORDS_MAX = 200; // that are read of a destination's log

/** Only the delivery log knows the id and the name of a queue's first event. */
async function withEvents({ destination, tenant }, queues, options) {
  if (!queues.length) return [];
  const request = {
    tenant,
    exact_tenant: true,
    destinations: [destination],
    outcomes: ["DELIVERY_OUTCOME_HELD"],
    page_size: RECORDS_MAX,
  };
  const { deliveries } = await call("ListDeliveries", request, options);
  return queues.map((queue) => ({
    ...queue,
    event: deliveries.find((one) => isHeadOf(queue, one)),
  }));
}

const linkToEvent = ({ message_id: id, event_name: title, tenant, key }) =>
  html`<a href=${eventHref(id, { tenant, key })}>${name(title || id)}</a>`;

async function heldPage(method, request, options) {
  const page = await filling("queues")(method, request, options);
  // Nodes that are not upgraded yet list failing queues, too.
  const held = page.queues.filter((one) => one.held);
  return { ...page, queues: await withEvents(request, held, options) };
}

async function subjectsWithHeld(method, subjects, options) {
  const found = [];
  for (const subject of subjects) {
    const request = { ...subject, held_only: true, page_size: PAGE_SIZE };
    const page = await filling("queues")(method, request, options);
    if (page.queues.some((one) => one.held)) found.push(subject);
  }
  return { subjects: found };
}

function HeldIn({ subject, view }) {
  const show = ({ queues, at }) =>
    table(queues, (one) => JSON.stringify([one.key, one.sequence]), "No more events are held.", {
      User: (one) => html`<strong>${name(one.key)}</strong>`,
      Event: (one) => one.event && linkToEvent(one.event),
      Problem: (one) => violationsIn(one.last_failure?.reason ?? ""),
      "Held for#": (one) => age(one.since_time, at),
      "Waiting#": (one) => number(one.messages),
      Action: (one) => changeButton(skipEvent(subject, one)),
    });
  return html`
    <div class="held">
      <div class="heading"><h3>${view.linkTo(subject)}</h3>${changeButton(skipHeld(subject))}</div>
      <${Paged} method="ListStuckQueues" request=${{ ...subject, held_only: true }} fetcher=${heldPage} show=${show} size=${PAGE_SIZE} />
    </div>`;
}

/** Shows nothing while no event is held. */
export function Held({ uses, view }) {
  // A warehouse's queue has syncs, which must not be skipped.
  const subjects = uses
    .filter((use) => use.messages > 0 && !use.warehouse)
    .map(({ destination, tenant }) => ({ destination, tenant }));
  // The request stays the same, so that the list does not vanish whenever a backlog comes or goes.
  const found = useCall(
    "ListStuckQueues",
    {},
    {
      fetcher: (method, _, options) => subjectsWithHeld(method, subjects, options),
      after: JSON.stringify(subjects),
      ms: POLL_MS,
    },
  );
  if (!found.error && !found.data?.subjects.length) return null;
  const show = ({ subjects: holding }) => html`
    <p class="muted">
      These events violate the tracking plan, and each user's later events wait behind them. If an event is wrong, skip it.
      ${viewer.customer ? " If the plan is wrong, ask support to correct it" : " If the plan is wrong, correct it"}, and the events are sent automatically.
    </p>
    ${holding.map((subject) => html`<${HeldIn} key=${JSON.stringify(subject)} subject=${subject} view=${view} />`)}`;
  return html`<${Section} title="Held events">${loaded(found, show)}<//>`;
}
