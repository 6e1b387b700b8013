package provider

import (
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// A reading turns what a node has into a state. It keeps the prior state's spellings, and leaves out secrets and customers' parts.
type reading struct {
	imported bool
	before   []any // secret_names of the prior state
	names    []string
}

// isImport says whether the prior state of a destination or tenant has only what identifies it.
func isImport(prior object) bool { return prior[secretsVersion] == nil }

// state returns the state of a resource.
func (a *attribute) state(found *stored, prior object) object {
	r := reading{imported: isImport(prior), before: listOf(prior[secretNames])}
	state := r.object(a, found.message.ProtoReflect(), prior)
	maps.Copy(state, found.beside)
	if a.child(secretNames) != nil {
		state[secretNames] = sortedNames(r.names)
	}
	return state
}

func (r *reading) object(a *attribute, message protoreflect.Message, prior object) object {
	values, found := object{}, object{}
	a.copyMisspellings(found, prior)
	for _, child := range a.Attributes {
		if child.Proto != "" && child.Attributes == nil {
			values[child.Name] = child.get(message)
		}
		if child.DefaultNeeds != "" && values[child.Name] == nil {
			values[child.Name] = false // a stored switch is unset only if it is off
		}
		if child.FieldRules {
			values[child.Name] = operatorPaths(message, child)
		}
	}
	for _, child := range a.Attributes {
		value, before := values[child.Name], prior[child.Name]
		switch {
		case child.Proto == "":
			found[child.Name] = child.normal(before, prior)
		case child.WriteOnly && child.plain() == nil:
			for name, key := range child.names(value) {
				if slices.Contains(r.before, any(name)) || (r.imported || !child.Unlisted) && !setByCustomer(message, child, key) {
					r.names = append(r.names, name)
				}
			}
		case child.WriteOnly: // its plain twin decides
		case child.Twin != "" && value != nil && slices.Contains(r.before, any(child.twin().path)):
			r.names = append(r.names, child.twin().path)
		case before == nil && setByCustomer(message, child, ""):
		case child.hasSecret(textOf(value)) && !equal(value, before): // a recipe's wrapper may only look like one
			r.names = append(r.names, child.twin().path)
		case child.Attributes != nil:
			found[child.Name] = r.nested(child, message, before)
		case before != nil && equal(child.normal(before, values), child.normal(value, values)):
			found[child.Name] = before
		case value == nil:
			found[child.Name] = child.fallback(values)
		default:
			found[child.Name] = value
		}
	}
	return found
}

var pathEscaper = strings.NewReplacer("%", "%25", " ", "%20", "\t", "%09", "\n", "%0A", "\r", "%0D", "\u00a0", "%C2%A0", "\u3000", "%E3%80%80")

// operatorPaths returns a list of field rules without the customer's. Those are no drift, and nodes keep them during an apply.
func operatorPaths(message protoreflect.Message, a *attribute) any {
	paths := slices.DeleteFunc(listOf(a.get(message)), func(path any) bool {
		return setByCustomer(message, a, pathEscaper.Replace(textOf(path)))
	})
	if len(paths) == 0 {
		return nil
	}
	return paths
}

func (r *reading) nested(a *attribute, message protoreflect.Message, prior any) any {
	value := a.holder(message, false).Get(a.field())
	switch a.Kind {
	case kindObjectList:
		if value.List().Len() == 0 && !a.Required && (prior == nil || len(listOf(prior)) > 0) {
			return nil // nodes do not tell [] from null, so [] is kept only where it was written
		}
		found := []any{}
		for i := range value.List().Len() {
			found = append(found, r.object(a, value.List().Get(i).Message(), objectOf(element(prior, i))))
		}
		if a.Unordered && prior != nil && a.same(found, prior) {
			return prior
		}
		return found
	case kindObjectMap:
		found := object{}
		for key, one := range value.Map().Range {
			if before := objectOf(prior)[key.String()]; before != nil || !a.Shared || r.imported {
				found[key.String()] = r.object(a, one.Message(), objectOf(before))
			}
		}
		return found
	}
	if !a.has(message) && !a.EmptyIsUnset && a.Default == nil {
		return nil
	}
	first := len(r.names)
	found := r.object(a, value.Message(), objectOf(prior))
	if !a.EmptyIsUnset || prior != nil {
		return found
	}
	// Secrets alone do not make the object appear, or the next apply would remove it with them. But an import must expect it.
	for _, child := range a.Attributes {
		if !child.Output && !child.Shared && found[child.Name] != nil ||
			r.imported && child.WriteOnly && !child.MadeByNodes && slices.ContainsFunc(r.names[first:], child.owns) {
			return found
		}
	}
	return nil
}

// drifted says whether two states of an object differ in what Terraform manages.
func (a *attribute) drifted(config, one, other object) bool {
	return slices.ContainsFunc(a.Attributes, func(child *attribute) bool {
		return child.differs(config[child.Name], one[child.Name], other[child.Name])
	})
}

// differs says whether two values of the attribute differ in what Terraform manages.
func (a *attribute) differs(config, one, other any) bool {
	switch x, y := objectOf(one), objectOf(other); {
	case a.Output || a.Proto == "" || a.Shared && config == nil:
		return false
	case a.Kind == kindObject && x != nil && y != nil:
		return a.drifted(objectOf(config), x, y)
	case a.Kind == kindObjectMap && len(x) == len(y):
		for key := range x {
			if y[key] == nil || a.drifted(objectOf(objectOf(config)[key]), objectOf(x[key]), objectOf(y[key])) {
				return true
			}
		}
		return false
	}
	return !equal(one, other)
}
