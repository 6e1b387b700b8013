// Connects a customer's account by OAuth, in a window of its own: login pages refuse to be framed.
//
// That window shows callback.html, and makes all calls itself. It may never hear of its opener again, as a login page can cut the two apart
// (Cross-Origin-Opener-Policy). The ticket stays in its sessionStorage, so no other window or browser can finish the flow.
import { call, refresh, remembered, token } from "../api.js";

const CALLBACK = new URL("portal-callback", location.href).href;
const LOOK_MS = 300;

/**
 * Call it in the handler of a click. With `source`, the tenant is also subscribed on that route. Resolves with the response of
 * SendTestEvent, or with undefined once the window is closed or cut off: then `login` of DescribeTenant tells what came of it.
 */
export function logIn({ destination, tenant, source }) {
  const popup = open(CALLBACK, "_blank", "popup,width=640,height=760");
  if (!popup) return Promise.reject(new Error("Your browser has blocked the window. Allow pop-ups for this page, and try again."));
  return new Promise((resolve) => {
    const timer = setInterval(() => popup.closed && end(), LOOK_MS);
    function end(test) {
      clearInterval(timer);
      removeEventListener("message", heard);
      refresh();
      resolve(test);
    }
    function heard({ source: from, origin, data }) {
      if (from !== popup || origin !== location.origin) return;
      if (data.test) end(data.test);
      else popup.postMessage({ destination, tenant, source, token: token.get() }, location.origin);
    }
    addEventListener("message", heard);
  });
}

const flow = remembered("login");

async function begin() {
  if (!opener) throw new Error("Go back to your integrations, and connect from there.");
  const { destination, tenant, source, token: given } = await new Promise((resolve) => {
    addEventListener("message", (event) => event.source === opener && event.origin === location.origin && resolve(event.data));
    opener.postMessage({}, location.origin);
  });
  token.set(given);
  const { url, ticket } = await call("BeginLogin", { destination, tenant, redirect_uri: CALLBACK });
  flow.set(JSON.stringify({ destination, tenant, source, ticket }));
  location.replace(url);
  return "One moment…";
}

async function finish(query) {
  history.replaceState(null, "", CALLBACK);
  if (!flow.get()) throw new Error("This login did not begin in this window. Go back to your integrations, and connect from there.");
  const { source, ticket, ...subject } = JSON.parse(flow.get());
  flow.set("");
  if (query.has("error")) throw new Error(`Access was not granted (${query.get("error").slice(0, 60)}).`);
  await call("FinishLogin", { ...subject, redirect_uri: CALLBACK, ticket, state: query.get("state"), code: query.get("code") });
  await call("RetryStuckQueues", subject); // what waited for the login goes at once
  const test = await call("SendTestEvent", subject); // the code is redeemed with the next request, and expires soon
  const subscriptions = { [subject.destination]: {} };
  if (source) await call("PatchTenants", { destination: source, tenants: [{ name: subject.tenant, subscriptions }] });
  opener?.postMessage({ test }, location.origin);
  close();
  return "Access was granted. You can close this window.";
}

const status = document.getElementById("login-status");
if (status) {
  const query = new URLSearchParams(location.search);
  (location.search ? finish(query) : begin())
    .catch((error) => `It is not connected. ${error.code === "UNAUTHENTICATED" ? "Your link has ended." : error.message}`)
    .then((text) => (status.textContent = text));
}
