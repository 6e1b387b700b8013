package provider

import (
	"fmt"
	"maps"
	"slices"
)

// Nodes refuse an update that removes a protection, such as a field rule, unless the request names it. The configuration may never have
// had that protection, so leaving an attribute out names nothing. The attribute `remove` does, and so does an explicitly empty value.
const removeAttribute = "remove"

// withRemovals returns a copy of a plan whose `remove` has all that the configuration removes explicitly.
func (a *attribute) withRemovals(config, prior, plan object) object {
	paths := append(slices.Clone(listOf(config[removeAttribute])), a.emptied(config, "")...)
	// A new secrets_version asks for the configured secrets in place of the stored ones.
	if rotates(prior, plan) && lookUp(config, "http.signing_secrets") != nil {
		paths = append(paths, "http.signing_secrets")
	}
	found := maps.Clone(plan)
	found[removeAttribute] = paths
	return found
}

// nameLostRules checks the lists of field rules that a tenant's plan leaves out. Nodes would keep those silently unless `remove` has
// their exact paths, so it adds these where `remove` covers them, and otherwise returns *refused.
func (a *attribute) nameLostRules(values, prior object) error {
	for _, rules := range a.child("http").Attributes {
		if !rules.FieldRules || len(listOf(lookUp(prior, rules.path))) == 0 || lookUp(values, rules.path) != nil {
			continue
		}
		if paths := removedPaths(values); !slices.Contains(paths, rules.path) && !slices.Contains(paths, "http") {
			return &refused{"tenants[0]." + rules.path, fmt.Sprintf("the apply would remove the rules that hide %s. To keep them, add "+
				"them to the configuration. To remove them, set an empty list, or name %s in `remove`", toJSON(lookUp(prior, rules.path)), rules.path)}
		}
		values[removeAttribute] = append(listOf(values[removeAttribute]), rules.path)
	}
	return nil
}

// emptied returns the paths at which an object has "", [], {}, false or a duration of 0.
func (a *attribute) emptied(config object, prefix string) (paths []any) {
	for _, child := range a.Attributes {
		value, at := config[child.Name], prefix+child.Name
		list, isList := value.([]any)
		switch {
		case child.Kind == kindObjectList: // a route's targets, which are named by their destinations
			for _, one := range list {
				paths = append(paths, child.emptied(objectOf(one), at+"."+textOf(objectOf(one)["destination"])+".")...)
			}
		case value == "" || value == false || isList && len(list) == 0 || child.Kind == kindSeconds && value == "0":
			paths = append(paths, at)
		case (child.Kind == kindObjectMap || child.Kind == kindTable) && objectOf(value) != nil && len(objectOf(value)) == 0:
			paths = append(paths, at)
		case child.Kind == kindObjectMap && child.Shared:
			for key, one := range objectOf(value) {
				paths = append(paths, child.emptied(objectOf(one), at+"."+key+".")...)
			}
		case child.Kind == kindObject:
			paths = append(paths, child.emptied(objectOf(value), at+".")...)
		}
	}
	return paths
}

// removedPaths returns the `remove` of a request.
func removedPaths(values object) []string { return textsOf(values[removeAttribute]) }
