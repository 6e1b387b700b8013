package provider

import (
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
)

// plan returns a resource after an apply.
func (a *attribute) plan(config, prior object, diags *diag.Diagnostics) object {
	prior = a.withoutLeftCredentials(config, prior)
	plan := objectOf(a.plannedObject(config, prior))
	if a.child(secretNames) != nil {
		plan[secretNames] = a.plannedSecrets(config, prior, plan, diags)
	}
	return plan
}

// planned returns the attribute's value after an apply. It is the prior one if the configuration means the same.
func (a *attribute) planned(config, prior any, siblings object) any {
	if a.WriteOnly {
		return nil
	}
	if config == nil && a.Shared && prior != nil {
		return prior
	}
	if config == nil {
		config = a.fallback(siblings)
	}
	if config == nil || config == (unknown{}) {
		return config
	}
	switch a.Kind {
	case kindObject:
		return a.plannedObject(config, prior)
	case kindObjectList:
		if a.Unordered && prior != nil && a.same(config, prior) {
			return prior
		}
		found := []any{}
		for i, one := range listOf(config) {
			found = append(found, a.plannedObject(one, element(prior, i)))
		}
		return found
	case kindObjectMap:
		found := object{}
		for key, one := range objectOf(config) {
			found[key] = a.plannedObject(one, objectOf(prior)[key])
		}
		return found
	}
	if prior != nil && equal(a.normal(config, siblings), a.normal(prior, siblings)) {
		return prior
	}
	if a.Kind == kindText && !a.Replaces && isReencoded(textOf(config), textOf(prior)) {
		return prior
	}
	return config
}

func (a *attribute) plannedObject(config, prior any) any {
	given, ok := config.(object)
	if !ok {
		return config
	}
	found, before, changed := object{}, objectOf(prior), objectOf(prior) == nil
	a.copyMisspellings(found, given)
	for _, child := range a.Attributes {
		if !child.Output {
			value := given[child.Name]
			if value == nil && child.isKeptIn(before) {
				value = before[child.Name]
			}
			found[child.Name] = child.planned(value, before[child.Name], given)
			// A replacement is planned again without a prior state. Without one, outputs such as a token's secret must stay.
			changed = changed || !child.Replaces && !equal(found[child.Name], before[child.Name])
		}
	}
	for _, child := range a.Attributes {
		if child.Output && changed {
			found[child.Name] = unknown{}
		} else if child.Output {
			found[child.Name] = before[child.Name]
		}
	}
	return found
}

// isKeptIn says whether a prior object has the attribute's earlier default. Nodes keep that, too, when a change leaves it out.
func (a *attribute) isKeptIn(prior object) bool {
	if a.Kept == nil || prior[a.Name] == nil || a.DefaultNeeds != "" && prior[a.DefaultNeeds] == nil {
		return false
	}
	return equal(a.normal(prior[a.Name], prior), a.normal(a.Kept, prior))
}

// same says whether two planned values mean the same. They may differ even so: a plan must keep an empty value apart from null.
func (a *attribute) same(one, other any) bool {
	switch {
	case a.EmptyIsUnset && known(one):
		return !slices.ContainsFunc(a.Attributes, func(child *attribute) bool {
			return !child.same(objectOf(one)[child.Name], objectOf(other)[child.Name])
		})
	case a.Attributes != nil && a.Unordered:
		return known(one) && a.hasAll(one, other) && a.hasAll(other, one)
	case a.Attributes != nil:
		return equal(one, other)
	}
	return equal(a.normal(one, nil), a.normal(other, nil))
}

func (a *attribute) hasAll(list, wanted any) bool {
	return !slices.ContainsFunc(listOf(wanted), func(one any) bool { return a.find(list, one) == nil })
}

// find returns the element of a list of objects that means the same as `wanted`, or nil.
func (a *attribute) find(list, wanted any) any {
	x := objectOf(wanted)
	for _, one := range listOf(list) {
		y := objectOf(one)
		if !slices.ContainsFunc(a.Attributes, func(child *attribute) bool {
			own, other := x[child.Name], y[child.Name]
			return (own == nil || !equal(own, other)) && !equal(child.normal(own, x), child.normal(other, y))
		}) {
			return one
		}
	}
	return nil
}

// validate reports what is wrong in an object without asking a node. Ranges and rules across fields are left to nodes.
func (a *attribute) validate(config any, at path.Path, diags *diag.Diagnostics) {
	if config == nil {
		addError(at, "Invalid value", "is null; give an object such as {}, or leave it out", diags)
	}
	a.refuseMisspellings(objectOf(config), at, diags)
	for _, child := range a.Attributes {
		value, at := objectOf(config)[child.Name], at.AtName(child.Name)
		switch {
		case child.Kind == kindSeconds && !strings.Contains(child.Name, "seconds") && checkUnit(textOf(value)) != nil:
			addError(at, "Invalid value", checkUnit(textOf(value)).Error(), diags)
		case value == nil || child.Proto == "":
		case child.Kind == kindObject:
			child.validate(value, at, diags)
		case child.Kind == kindObjectList:
			for i, one := range listOf(value) {
				child.validate(one, at.AtListIndex(i), diags)
			}
		case child.Kind == kindObjectMap:
			for key, one := range objectOf(value) {
				child.validate(one, at.AtMapKey(key), diags)
			}
		case !known(value):
		case child.Twin != "" && objectOf(config)[child.Twin] != nil && known(objectOf(config)[child.Twin]):
			addError(at, "Conflicting attributes", "cannot be combined with "+child.Twin, diags)
		case child.hasSecret(textOf(value)):
			addError(at, "A secret would be stored in the state",
				fmt.Sprintf("give this value as %s, which is write-only. %s", child.Twin, child.twin().Description), diags)
		default:
			if err := child.set(child.owner.New(), value); err != nil {
				addError(at, "Invalid value", err.Error(), diags)
			}
		}
	}
}
