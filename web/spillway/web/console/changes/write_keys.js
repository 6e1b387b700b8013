// Describes how a tenant's write keys are created, rotated and revoked; see dialog.js.
// ListWriteKeys says who may do so. `created` gets the answer that has a new secret.
import { Copyable } from "../parts.js";
import { html } from "../ui.js";

const GRACES = {
  Immediately: "0s",
  "In 1 hour": "1h",
  "In 24 hours": "24h",
  "In 7 days": "7d",
  "In 30 days": "30d",
};

export const shownKey = (key) => `spw_${key.token_id}_…`;

const creating = (created) => ({
  allowed: true,
  method: "CreateWriteKey",
  did(answer) {
    created(answer);
    return html`
      <${Copyable} label="Write key" text=${answer.secret} />
      <p>Copy it now, or copy the snippet, which contains it. The key cannot be shown again after you leave this page.</p>`;
  },
});

export const createKey = (tenant, sources, created) => ({
  ...creating(created),
  label: "Create write key",
  verb: "Create",
  fields: () =>
    sources.length > 1
      ? [
          {
            key: "source",
            label: "Event source",
            choices: sources,
            initial: sources[0],
            required: true,
          },
        ]
      : [],
  request: ({ values }) => ({ tenant, source: values.source ?? sources[0] }),
  says: () => "Anyone who has the new key can send events with it. Existing keys keep working.",
});

export const rotateKey = (tenant, key, created) => ({
  ...creating(created),
  label: "Rotate",
  title: "Rotate write key",
  fields: () => [
    {
      key: "grace",
      label: "The old key stops working",
      choices: Object.keys(GRACES),
      initial: "In 24 hours",
      required: true,
    },
  ],
  request: ({ values }) => ({
    tenant,
    source: key.source,
    replaces: key.token_id,
    grace: GRACES[values.grace],
  }),
  says: () =>
    `A new key replaces ${shownKey(key)}. Once the old key stops working, events that are sent with it are rejected.`,
});

export const revokeKey = (tenant, key) => ({
  label: "Revoke",
  title: "Revoke write key",
  allowed: true,
  final: true,
  method: "RevokeWriteKey",
  request: () => ({ tenant, token_id: key.token_id }),
  says: () => `Events that are sent with ${shownKey(key)} will be rejected. This cannot be undone.`,
  did: () => "The key was revoked.",
});
