import type { Overlay } from "../catalog/overlay.ts";

export default {
  title: "Kevel",
  description:
    "Adds all traits of identify calls to the user's custom properties in Kevel's UserDB, for targeting advertisements. Calls without a user id are skipped.",
  category: "Advertising",
  settings: {
    networkId: { host: true, label: "Network ID", help: "The number of your Kevel network." },
    apiKey: { label: "API key", help: "Create one in Kevel, under Settings, API Keys." },
  },
  rules: [{ action: "syncTraits", when: 'type = "identify" and userId != null' }],
  // The package puts the id into a URL as it is, so that "a&b" would change the user "a".
  prepare(event) {
    if (typeof event.userId === "string") event.userId = encodeURIComponent(event.userId);
    event.traits ??= {};
  },
  sampleEvent: { type: "identify" },
} satisfies Overlay;
