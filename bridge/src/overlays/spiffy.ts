import type { Overlay } from "../catalog/overlay.ts";

export default {
  title: "Spiffy",
  description: "Forwards identify, group, track, page and screen calls whole to Spiffy.ai.",
  category: "Experiments and personalization",
  settings: {
    org_id: { help: "The ID of your organization in Spiffy." },
    api_key: { label: "API key", help: "The key of that organization." },
    environment: {
      host: true,
      label: "Environment",
      help: "The one that your organization is in.",
      default: "prod",
    },
  },
  rules: [{ action: "send" }],
} satisfies Overlay;
