// Looks for the copies of an event by its id. Nodes search a little with each call, so this goes on until it has enough.
import { call, news } from "./api.js";
import { loaded } from "./parts.js";
import { html, useLayoutEffect, useState } from "./ui.js";
import { likelyTools } from "./uses.js";
import { number } from "./words.js";

const SEARCH_MS = 30_000; // then the viewer decides whether it goes on
const COPIES_MAX = 100; // the same
const LIKELY_MAX = 8; // destinations that get a search of their own

export const copyId = (copy) => JSON.stringify([copy.destination, copy.shard, copy.sequence]);

/** Returns copies that are quick to find. The search that follows finds them again, and reports any error. */
async function likelyCopies(request, options) {
  const tools = await likelyTools(request.tenant, options);
  const pages = tools.slice(0, LIKELY_MAX).map((destination) => call("SearchMessages", { ...request, destination }, options));
  return (await Promise.all(pages)).flatMap((page) => page.messages);
}

/** Without a tenant it stops when it has the copies of one event, because the rest of the cluster seldom has the same id. */
function useCopies(request) {
  const [state, setState] = useState({});
  useLayoutEffect(() => {
    let stop;
    async function search(before = { copies: new Map(), searched: 0, shards_missing: [] }) {
      stop?.abort();
      const { signal } = (stop = new AbortController());
      const [end, had] = [Date.now() + SEARCH_MS, before.copies.size];
      if (!before.token && request.tenant !== undefined && request.key === undefined) {
        for (const one of await likelyCopies(request, { signal }).catch(() => [])) before.copies.set(copyId(one), one);
        if (signal.aborted) return;
        if (before.copies.size) setState({ data: { ...before, busy: true } });
      }
      for (let data = before, enough = false; !enough;) {
        const page = await call("SearchMessages", { ...request, page_token: data.token }, { signal }).catch((error) => ({ error }));
        if (signal.aborted) return;
        if (page.error) return setState((last) => ({ data: last.data && { ...last.data, busy: false }, error: page.error }));
        const found = (data = {
          copies: new Map([...data.copies, ...page.messages.map((one) => [copyId(one), one])]), token: page.next_page_token,
          searched: data.searched + Number(page.searched), shards_missing: [...data.shards_missing, ...page.shards_missing],
        });
        const hit = request.tenant === undefined && found.copies.size > had && !page.copies_follow;
        enough = hit || !found.token || Date.now() > end || found.copies.size - had >= COPIES_MAX;
        setState({ data: { ...found, busy: !enough, goOn: () => search(found) } });
      }
    }
    const again = () => search();
    search();
    news.addEventListener("change", again);
    return () => {
      stop.abort();
      news.removeEventListener("change", again);
    };
  }, [JSON.stringify(request)]);
  return state;
}

/** Shows the copies with `show`, or `nothing` once all has been searched, and says how far the search is. */
export function Finding({ request, show, nothing }) {
  return loaded(useCopies(request), ({ copies, token, busy, searched, goOn }) => html`
    ${copies.size > 0 ? show([...copies.values()].sort((a, b) => a.destination.localeCompare(b.destination))) : !token && nothing}
    ${(token || busy) && html`
      <p class="muted ${busy ? "searching" : ""}">
        ${busy ? `Searching … ${number(searched)} events so far. ` : `Searched ${number(searched)} events; there are more. `}
        ${request.tenant === undefined && "On a customer's page it is faster. "}
        ${!busy && html`<button onClick=${goOn}>Search on</button>`}
      </p>`}`);
}

/** Returns the different payloads of copies. */
export const messagesOf = (copies) =>
  [...new Map(copies.filter((one) => one.message).map(({ message }) => [message.text ?? message.payload, message]).reverse()).values()];

export const fateOf = (copy) => copy.fate.replace("MESSAGE_FATE_", "").toLowerCase();
