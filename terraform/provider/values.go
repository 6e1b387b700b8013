package provider

import (
	"maps"
	"math/big"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// Configurations, plans and states are trees of nil, unknown, string, bool, *big.Float, []any and object.
type (
	object  = map[string]any // also a map
	unknown struct{}         // known after apply
)

func fromTerraform(value tftypes.Value) any {
	switch {
	case !value.IsKnown():
		return unknown{}
	case value.IsNull():
		return nil
	case value.Type().Is(tftypes.String):
		return as[string](value)
	case value.Type().Is(tftypes.Bool):
		return as[bool](value)
	case value.Type().Is(tftypes.Number):
		number := as[big.Float](value)
		return &number
	case value.Type().Is(tftypes.List{}):
		found := []any{}
		for _, one := range as[[]tftypes.Value](value) {
			found = append(found, fromTerraform(one))
		}
		return found
	}
	found := object{}
	for name, one := range as[map[string]tftypes.Value](value) {
		found[name] = fromTerraform(one)
	}
	return found
}

func as[T any](value tftypes.Value) (found T) {
	if err := value.As(&found); err != nil {
		panic(err) // the caller has checked the type
	}
	return found
}

func toTerraform(kind tftypes.Type, value any) tftypes.Value {
	switch value := value.(type) {
	case unknown:
		return tftypes.NewValue(kind, tftypes.UnknownValue)
	case []any:
		elements := make([]tftypes.Value, len(value))
		for i, one := range value {
			elements[i] = toTerraform(kind.(tftypes.List).ElementType, one)
		}
		return tftypes.NewValue(kind, elements)
	case object:
		entries := map[string]tftypes.Value{}
		if fixed, ok := kind.(tftypes.Object); ok {
			for name, inner := range fixed.AttributeTypes {
				entries[name] = toTerraform(inner, value[name])
			}
		} else {
			for name, one := range value {
				entries[name] = toTerraform(kind.(tftypes.Map).ElementType, one)
			}
		}
		return tftypes.NewValue(kind, entries)
	}
	return tftypes.NewValue(kind, value)
}

// These return the zero value for what is null or unknown.
func objectOf(value any) object { found, _ := value.(object); return found }
func listOf(value any) []any    { found, _ := value.([]any); return found }
func textOf(value any) string   { found, _ := value.(string); return found }

func textsOf(list any) (texts []string) {
	for _, one := range listOf(list) {
		texts = append(texts, textOf(one))
	}
	return texts
}

func element(list any, i int) any {
	if elements := listOf(list); i < len(elements) {
		return elements[i]
	}
	return nil
}

// lookUp returns the value at a path such as "http.url". What lies inside an unknown object is unknown.
func lookUp(value any, path string) any {
	for name := range strings.SplitSeq(path, ".") {
		if value == (unknown{}) {
			break
		}
		value = objectOf(value)[name]
	}
	return value
}

func known(value any) bool {
	switch value := value.(type) {
	case []any:
		return !slices.ContainsFunc(value, func(one any) bool { return !known(one) })
	case object:
		return known(slices.Collect(maps.Values(value)))
	}
	return value != unknown{}
}

// equal compares two trees. A missing entry is null, and what is unknown equals nothing.
func equal(a, b any) bool {
	switch a := a.(type) {
	case unknown:
		return false
	case *big.Float:
		b, ok := b.(*big.Float)
		return ok && a.Cmp(b) == 0
	case []any:
		b, ok := b.([]any)
		return ok && slices.EqualFunc(a, b, equal)
	case object:
		b, ok := b.(object)
		for name, one := range a {
			ok = ok && equal(one, b[name])
		}
		for name, one := range b {
			ok = ok && (one == nil || a[name] != nil)
		}
		return ok
	}
	return a == b
}

// resolved replaces what is unknown in a plan with what was stored.
func resolved(plan, stored any) any {
	switch plan := plan.(type) {
	case unknown:
		return stored
	case object:
		found := object{}
		for name, one := range plan {
			found[name] = resolved(one, objectOf(stored)[name])
		}
		return found
	}
	return plan
}

// mapLeaves returns a copy of a tree with other leaves, and without entries that are null.
func mapLeaves(tree any, change func(any) any) any {
	switch tree := tree.(type) {
	case []any:
		found := make([]any, len(tree))
		for i, one := range tree {
			found[i] = mapLeaves(one, change)
		}
		return found
	case object:
		found := object{}
		for name, one := range tree {
			if one != nil {
				found[name] = mapLeaves(one, change)
			}
		}
		return found
	}
	return change(tree)
}

func decimal(number float64) *big.Float { return parseNumber(strconv.FormatFloat(number, 'g', -1, 64)) }

// parseNumber returns a number as Terraform would read it from a file, where 0.1 has 512 bits.
func parseNumber(text string) *big.Float {
	found, _, _ := big.ParseFloat(text, 10, 512, big.ToNearestEven)
	return found
}
