// Makes administrative calls with the viewer's token, and keeps their answers fresh while the page is visible.
import { useLayoutEffect, useState } from "./ui.js";

const POLL_MS = 2000;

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
  const headers = {};
  if (token.get()) headers.Authorization = `Bearer ${token.get()}`;
  if (recent) headers["Cache-Control"] = "max-stale";
  let response, answer;
  try {
    response = await fetch(`v1/admin/${method}`, { method: "POST", headers, body: JSON.stringify(request), signal });
    answer = JSON.parse((await response.text()).trimEnd().split("\n").at(-1));
  } catch {
    throw new Error("The server does not answer.");
  }
  if (response.status === 401 && method !== "GetCaller") news.dispatchEvent(new Event("refused"));
  const at = Number(response.headers.get("Spillway-Time") ?? Date.now());
  return { ...checked(answer), at, seconds: Number(response.headers.get("Age")) };
}

/** Returns `{data, error}` of a call. It is made again after each change, and every two seconds if it is `live` or has failed. */
export function useCall(method, request = {}, { live = true, fetcher = call } = {}) {
  const question = JSON.stringify([method, request]);
  const [state, setState] = useState({});
  useLayoutEffect(() => {
    let timer, stop;
    const cancel = () => {
      clearTimeout(timer);
      stop?.abort();
    };
    const later = () => (timer = setTimeout(() => (document.hidden ? later() : load()), POLL_MS));
    async function load() {
      cancel();
      const { signal } = (stop = new AbortController());
      const next = await fetcher(method, request, { recent: live, signal }).then((data) => ({ data }), (error) => ({ error }));
      if (signal.aborted) return;
      setState((last) => ({ question, data: last.question === question ? last.data : undefined, ...next }));
      if (live || (next.error && [undefined, "UNAVAILABLE"].includes(next.error.code))) later();
    }
    load();
    news.addEventListener("change", load);
    return () => {
      cancel();
      news.removeEventListener("change", load);
    };
  }, [question]);
  return state.question === question ? state : {};
}
