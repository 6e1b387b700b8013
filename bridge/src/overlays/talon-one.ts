import { type Overlay, field } from "../catalog/overlay.ts";

export default {
  title: "Talon.One",
  description:
    "Updates customer profiles, and records track calls as events at the time of their delivery. Both run the rules of your campaigns. Define the event types and attributes in Talon.One first, because it leaves out other traits and properties. Calls without a user id are skipped.",
  category: "Marketing automation",
  settings: {
    apiKey: {
      label: "API key",
      help: "Create one in your application's developer settings, for the third-party service Segment.",
    },
    deployment: {
      host: true,
      help: "The URL of your deployment, such as https://mycompany.europe-west1.talon.one.",
    },
  },
  rules: [
    {
      action: "updateCustomerProfileV3",
      when: 'type = "identify" and userId != null',
      mapping: { customerProfileId: field("userIdInUrl"), skipNonExistingAttributes: true },
    },
    {
      action: "trackEventV2",
      when: 'type = "track" and userId != null',
      mapping: {
        attributes: field("properties.attributes", "properties"),
        skipNonExistingAttributes: true,
      },
    },
  ],
  // The package puts the id into a URL as it is, so that "a?b" would change the user "a".
  prepare(event) {
    event.userIdInUrl =
      typeof event.userId === "string" ? encodeURIComponent(event.userId) : event.userId;
  },
  sampleEvent: { type: "identify" },
} satisfies Overlay;
