// Works out what a token allows, so that pages offer only that. The nodes enforce it.

function matches(pattern, name) {
  const [first, ...rest] = pattern.split("*");
  if (!rest.length) return pattern === name;
  const last = rest.pop();
  let at = first.length;
  for (const part of rest) {
    at = name.indexOf(part, at);
    if (at < 0) return false;
    at += part.length;
  }
  return name.startsWith(first) && name.slice(at).endsWith(last);
}

/** Takes the answer of GetCaller. */
export function accessOf(caller) {
  const open = !caller.scopes.length;
  const scopes = open ? [{ destinations: "*", tenants: "*" }] : caller.scopes.filter((one) => one.action === "TOKEN_ACTION_ADMIN");
  const tenants = (destination) => scopes.filter((one) => matches(one.destinations, destination)).map((one) => one.tenants);
  return {
    open,
    name: caller.name,
    anything: scopes.length > 0,
    someDestination: scopes.some((one) => one.tenants === "*"),
    someTenant: scopes.some((one) => one.tenants !== "*"),
    everything: tenants("*").includes("*"),
    whole: (destination) => tenants(destination).includes("*"),
    /** Returns the tenant if the token covers exactly one in a destination. */
    onlyTenant(destination) {
      const [first, ...others] = new Set(tenants(destination));
      return others.length || first?.includes("*") ? undefined : first;
    },
  };
}
