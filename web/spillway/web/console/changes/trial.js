// Describes how a test event is sent, and shows the answer to it; see dialog.js.
import { viewer } from "../access.js";
import { useCall } from "../api.js";
import { eventLink, loaded } from "../parts.js";
import { answerOf } from "../requests.js";
import { html, useRef } from "../ui.js";
import { subjectName, whyOf } from "../words.js";
import { command } from "./command.js";

const POLL_MS = 700;

/** `waits` words why a copy that SearchMessages has found is not sent yet. */
export function Answer({ request, waits }) {
  const seen = useRef(); // a busy tenant's next requests soon take its place
  const found = useCall("SearchMessages", request, { ms: POLL_MS });
  const copy = found.data?.messages[0];
  seen.current = copy?.attempts[0] ?? seen.current;
  return html`
    ${seen.current ? answerOf(seen.current)
      : loaded(found, () => html`<p>Waiting for the answer … ${copy?.explanation && waits(copy)}</p>`)}
    <p>The event: ${eventLink(request.message_id, request)}</p>`;
}

export const sendTest = (subject) => ({
  label: "Send a test event", verb: "Send", allowed: viewer.access.may("resend", subject), method: "SendTestEvent",
  fields: () => [
    ...(subject.tenant === undefined ? [{ key: "tenant", label: "Tenant", help: "Whose URL and keys it uses; may be empty" }] : []),
    ...(viewer.access.may("admin", { destination: subject.destination })
      ? [{ key: "text", label: "Payload", lines: 4, help: "If empty, a sample in JSON" }] : [])],
  request: ({ values }) => ({ ...subject, ...values }),
  command: ({ values }) => command("destination test", [subject.destination, subject.tenant ?? (values.tenant || undefined)], {
    "--event": values.text || undefined,
  }),
  says: ({ values }) => `This sends one real request for ${subjectName({ tenant: values.tenant || undefined, ...subject })}, `
    + "with the header spillway-test. If it fails for a minute, it is given up.",
  waits: (copy) => whyOf(copy.explanation),
  did({ message_id, key }, { values }) {
    return html`<${Answer} request=${{ tenant: values.tenant, ...subject, key, message_id }} waits=${this.waits} />`;
  },
});
