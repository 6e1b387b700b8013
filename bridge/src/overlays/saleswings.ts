import type { Overlay } from "../catalog/overlay.ts";

export default {
  title: "SalesWings",
  description:
    "Records page visits, screens and events as activities of leads. SalesWings shows a lead " +
    "once an identify call has given its email address.",
  category: "CRM and sales",
  consent: ["Analytics"],
  settings: {
    apiKey: { label: "API key", help: "The key that your SalesWings project has for Segment." },
    environment: { host: true, help: "The environment that your project is in." },
  },
  rules: [
    { action: "submitIdentifyEvent", when: 'type = "identify" and traits.email != null' },
    { action: "submitTrackEvent", lateMapping: { email: null } },
    {
      action: "submitPageEvent",
      when: 'type = "page" and (properties.url != null or context.page.url != null)',
    },
    {
      action: "submitScreenEvent",
      when: 'type = "screen" and name != null',
      lateMapping: { email: null },
    },
  ],
} satisfies Overlay;
