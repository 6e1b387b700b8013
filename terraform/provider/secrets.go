package provider

import (
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"spillway.example/go/spillwayv1"
)

// The state has only the names of secrets, and not even a digest of their values. A secret is written when its name is missing on the
// node, or when secrets_version changes. It cannot be got back, so it is removed only with the object around it, or by a new version.
const (
	secretsVersion = "secrets_version"
	secretNames    = "secret_names"
)

// secrets returns the write-only attributes in an object, and in the objects inside it.
func (a *attribute) secrets() (found []*attribute) {
	for _, child := range a.Attributes {
		if child.WriteOnly && child.Proto != "" {
			found = append(found, child)
		}
		found = append(found, child.secrets()...)
	}
	return found
}

// rotates says whether a plan stores all secrets again. One recipe's headers and values are of no use to another.
func rotates(prior, plan object) bool {
	return !equal(prior[secretsVersion], plan[secretsVersion]) ||
		prior[recipeName] != nil && plan[recipeName] != nil && prior[recipeName] != plan[recipeName]
}

func (a *attribute) twin() *attribute { return a.parent.child(a.Twin) }

// plain returns the attribute whose twin this is, or nil.
func (a *attribute) plain() *attribute {
	for _, sibling := range a.parent.Attributes {
		if sibling.Twin == a.Name {
			return sibling
		}
	}
	return nil
}

func (a *attribute) hasSecret(text string) bool {
	return text != "" && (a.SecretPattern != nil && a.SecretPattern.MatchString(text) ||
		a.PublicPattern != nil && !a.PublicPattern.MatchString(text))
}

// names returns the names of the secrets in a value of a write-only attribute, each with its key if the value is a table.
func (a *attribute) names(value any) map[string]string {
	found := map[string]string{}
	for key, one := range objectOf(value) {
		if one != nil {
			found[a.path+"."+key] = key
		}
	}
	if textOf(value) != "" || len(listOf(value)) > 0 {
		found[a.path] = ""
	}
	return found
}

func (a *attribute) owns(name string) bool { return strings.HasPrefix(name+".", a.path+".") }

func sortedNames(names []string) []any {
	slices.Sort(names)
	found := []any{}
	for _, name := range names {
		found = append(found, name)
	}
	return found
}

// plannedSecrets returns secret_names after an apply. It warns of those that stay though the configuration does not have them.
func (a *attribute) plannedSecrets(config, prior, plan object, diags *diag.Diagnostics) any {
	var names, strays []string
	rotates := rotates(prior, plan)
	for _, secret := range a.secrets() {
		value, plain := lookUp(config, secret.path), any(nil)
		if secret.plain() != nil {
			plain = lookUp(config, secret.plain().path)
		}
		if !known(value) || !known(plan[secretsVersion]) || !known(plain) && slices.Contains(listOf(prior[secretNames]), any(secret.path)) {
			return unknown{}
		}
		given := secret.names(value)
		for name := range given {
			names = append(names, name)
		}
		for _, one := range listOf(prior[secretNames]) {
			name := textOf(one)
			switch _, isGiven := given[name]; {
			case isGiven || !secret.owns(name) || plain != nil || secret.losesObject(config, prior):
			case secret.MadeByNodes:
				if value == nil { // an empty list removes them
					names = append(names, name)
				}
			case !rotates:
				names, strays = append(names, name), append(strays, name)
			}
		}
	}
	if strays != nil {
		diags.AddAttributeWarning(path.Root(secretsVersion), "Stored secrets are not in the configuration", fmt.Sprintf(
			"These stay in use: %s. To remove them, raise %s, and name them in `%s`.", strings.Join(strays, ", "), secretsVersion, removeAttribute))
	}
	return sortedNames(names)
}

// losesObject says whether the configuration removes an object around a secret.
func (a *attribute) losesObject(config, prior object) bool {
	for outer := a.parent; outer.parent != nil; outer = outer.parent {
		if lookUp(config, outer.path) == nil && lookUp(prior, outer.path) != nil && !(a.MadeByNodes && outer.EmptyIsUnset) {
			return true
		}
	}
	return false
}

// setByCustomer says whether a customer chose an attribute of an endpoint, or the entry `key` of it. See contract/http/customers.py.
func setByCustomer(message protoreflect.Message, a *attribute, key string) bool {
	endpoint, ok := message.Interface().(*spillwayv1.Endpoint)
	if !ok {
		return false
	}
	if a.Proto == "headers" {
		key = strings.ToLower(key)
	}
	return slices.Contains(endpoint.GetSetByCustomer(), strings.TrimSuffix(a.Proto+"."+key, "."))
}

// inClear returns a copy of a message that has the given values in place of sealed text, in attributes that are not write-only. Nodes seal
// the paths of URLs, too. It also returns these attributes.
func (a *attribute) inClear(message proto.Message, values object) (proto.Message, []*attribute) {
	var replaced []*attribute
	var walk func(*attribute, protoreflect.Message)
	walk = func(outer *attribute, message protoreflect.Message) {
		for _, child := range outer.Attributes {
			if child.Kind == kindObject && child.has(message) {
				walk(child, child.holder(message, true).Mutable(child.field()).Message())
			} else if child.Twin != "" && isSealed(child.get(message)) {
				if text := textOf(lookUp(values, child.path)); text != "" && !isSealed(text) && child.set(message, text) == nil {
					replaced = append(replaced, child)
				}
			}
		}
	}
	message = proto.Clone(message)
	walk(a, message.ProtoReflect())
	return message, replaced
}

func isSealed(value any) bool { return strings.Contains(textOf(value), generated.SealedPrefix) }
