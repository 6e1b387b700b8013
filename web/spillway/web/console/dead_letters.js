// Shows the dead letters of a destination or tenant.
import { call } from "./api.js";
import { putBack, remove } from "./changes.js";
import { changeButton } from "./confirmation.js";
import { Heading, Message, Paged, facts, link } from "./parts.js";
import { html } from "./ui.js";
import { time, visible } from "./words.js";

function card({ destination, tenant, key, shard, sequence, ...letter }) {
  return html`
    <article key=${`${shard}-${sequence}`}>
      <h2>${visible(letter.reason) || "No reason was given"}</h2>
      ${facts({
        Queue: html`${link({ destination, tenant })} / ${link({ destination, tenant, key })}`,
        Sent: time(letter.enqueue_time),
        "Given up": time(letter.dead_time),
        Attempts: letter.attempts,
      })}
      <${Message} message=${letter.message} />
      <div class="row">${[putBack, remove].map((change) => changeButton(change({ destination, tenant }, { shard, sequence })))}</div>
    </article>`;
}

/** Works as `call`, but fills the page: a node ends one with each shard. */
async function fullPage(method, request, options) {
  const page = await call(method, request, options);
  while (page.next_page_token && page.dead_letters.length < request.page_size) {
    const rest = { page_token: page.next_page_token, page_size: request.page_size - page.dead_letters.length };
    const more = await call(method, { ...request, ...rest }, options);
    page.dead_letters.push(...more.dead_letters);
    page.next_page_token = more.next_page_token;
  }
  return page;
}

export function DeadLetters({ subject }) {
  const above = subject.tenant === undefined ? [subject] : [{ destination: subject.destination }, subject];
  const show = ({ dead_letters }) => (dead_letters.length ? dead_letters.map(card) : html`<p class="muted">There are no dead letters.</p>`);
  return html`
    <${Heading} title="Dead letters" above=${above} />
    <div class="row">${[putBack, remove].map((change) => changeButton(change(subject)))}</div>
    <section><${Paged} method="ListDeadLetters" request=${subject} live=${false} fetcher=${fullPage} show=${show} /></section>`;
}
