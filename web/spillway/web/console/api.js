// Makes administrative calls with the viewer's token, and keeps their answers fresh while the page is visible.
import { useLayoutEffect, useState } from "./ui.js";

const POLL_MS = 2000;
const LATE_MS = 8000; // then the viewer is told, so that old figures do not pass for live ones
const GIVE_UP_MS = 40000; // the server gives up on a node after 30 s, so by now the connection is dead
const PASSING = [undefined, "UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "RESOURCE_EXHAUSTED"];

/** Tells all parts of the page of a "change" in the cluster, and that the token was "refused". */
export const news = new EventTarget();

export const token = {
  get: () => sessionStorage.getItem("token") ?? "",
  set: (text) => sessionStorage.setItem("token", text.replace(/[^!-~]/g, "")),
};

function checked(answer) {
  if (answer.error) throw Object.assign(new Error(), answer.error);
  return answer;
}

/** Returns the answer, or the last one of a stream. Its `at` says when the cluster gave it, and `seconds` how long ago. */
export async function call(method, request = {}, { recent = false, signal } = {}) {
  const headers = { "Spillway-Authorization": `Bearer ${token.get()}` }; // Authorization may carry the password of a proxy
  if (recent) headers["Cache-Control"] = "max-stale";
  let response, answer;
  try {
    response = await fetch(`v1/admin/${method}`, { method: "POST", headers, body: JSON.stringify(request), signal });
    answer = JSON.parse((await response.text()).trimEnd().split("\n").at(-1));
  } catch {
    answer = undefined;
  }
  if (!answer || (!response.ok && !answer.error?.code)) throw new Error("The server does not respond."); // or a proxy did, in its place
  if (answer.error?.code === "UNAUTHENTICATED" && method !== "GetCaller") news.dispatchEvent(new Event("refused"));
  const at = Number(response.headers.get("Spillway-Time") ?? Date.now());
  return { ...checked(answer), at, seconds: Number(response.headers.get("Age")) };
}

/**
 * Returns `{data, error}` of a call. It is made again after each change, when the value of `after` differs, and every two seconds if it is
 * `live` or has failed.
 */
export function useCall(method, request = {}, { live = true, fetcher = call, after } = {}) {
  const question = JSON.stringify([method, request]);
  const [state, setState] = useState({});
  useLayoutEffect(() => {
    let timer, stop;
    const cancel = () => {
      clearTimeout(timer);
      stop?.abort();
    };
    const later = () => (timer = setTimeout(() => (document.hidden ? later() : load()), POLL_MS));
    const show = (next) => setState((last) => ({ question, data: last.question === question ? last.data : undefined, ...next }));
    function late() {
      show({ error: new Error("The server has not responded for a while.") });
      timer = setTimeout(load, GIVE_UP_MS - LATE_MS);
    }
    async function load() {
      cancel();
      const { signal } = (stop = new AbortController());
      timer = setTimeout(late, LATE_MS);
      const next = await fetcher(method, request, { recent: live, signal }).then((data) => ({ data }), (error) => ({ error }));
      if (signal.aborted) return;
      clearTimeout(timer);
      show(next);
      if (live || (next.error && PASSING.includes(next.error.code))) later();
    }
    load();
    news.addEventListener("change", load);
    return () => {
      cancel();
      news.removeEventListener("change", load);
    };
  }, [question, after]);
  return state.question === question ? state : {};
}
