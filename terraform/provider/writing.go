package provider

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "spillway.example/go/spillwayv1"
)

// A writing changes a copy of what a node has into what is planned. What it does not touch stays: secrets, sealed or not, customers'
// parts and choices, and fields of newer nodes.
type writing struct {
	config, prior object
	before, after []any // secret_names
	rotates       bool
}

// request returns the message that makes a resource what is planned. It has the etag of `base`.
func (a *attribute) request(base proto.Message, config, prior, plan object) (proto.Message, error) {
	w := writing{config, prior, listOf(prior[secretNames]), listOf(plan[secretNames]), rotates(prior, plan)}
	message := proto.Clone(base)
	return message, w.object(a, message.ProtoReflect(), config, plan)
}

func (w *writing) object(a *attribute, message protoreflect.Message, config, plan object) error {
	var marks []string // of the customer's field rules
	for _, child := range a.Attributes {
		var err error
		switch value := plan[child.Name]; {
		case child.Proto == "" || child.Output || child.Shared && config[child.Name] == nil:
		case child.WriteOnly:
			err = w.secret(child, message)
		case value == nil && setByCustomer(message, child, ""):
		case value == nil && child.Twin != "" && slices.Contains(w.after, any(child.twin().path)):
		case child.DefaultNeeds != "" && plan[child.DefaultNeeds] == nil && value == false:
			child.clear(message)
		case child.Attributes != nil:
			err = w.nested(child, message, config[child.Name], value)
		default:
			if child.FieldRules {
				value, marks = withCustomersRules(message, child, value, marks)
			}
			if err = child.set(message, value); err != nil {
				err = fmt.Errorf("%s: %w", child.path, err)
			}
		}
		if err != nil {
			return err
		}
	}
	// Nodes fill these in again. A mark that was sent back would make a part the customer's even after Terraform has replaced it.
	for _, child := range a.Attributes {
		if child.Output && child.Proto != "" {
			child.clear(message)
		}
	}
	if marks != nil {
		message.Interface().(*pb.Endpoint).SetByCustomer = marks
	}
	return nil
}

// withCustomersRules adds the customer's paths to a planned list of field rules, and their marks to `marks`. Nodes would remove them
// along with the operator's if `remove` names the list.
func withCustomersRules(message protoreflect.Message, a *attribute, plan any, marks []string) (any, []string) {
	for _, path := range listOf(a.get(message)) {
		if key := pathEscaper.Replace(textOf(path)); setByCustomer(message, a, key) && !slices.Contains(listOf(plan), path) {
			plan, marks = append(slices.Clone(listOf(plan)), path), append(marks, a.Proto+"."+key)
		}
	}
	return plan, marks
}

func (w *writing) nested(a *attribute, message protoreflect.Message, config, plan any) error {
	if a.Shared { // entries that were never in the state are a customer's
		for key := range objectOf(lookUp(w.prior, a.path)) {
			if objectOf(plan)[key] == nil {
				a.holder(message, true).Mutable(a.field()).Map().Clear(protoreflect.ValueOfString(key).MapKey())
			}
		}
	} else if a.Kind != kindObject || plan == nil && !(a.EmptyIsUnset && a.has(message)) {
		a.clear(message)
		if plan == nil {
			return nil
		}
	}
	value := a.holder(message, true).Mutable(a.field())
	switch a.Kind {
	case kindObjectList:
		for i, one := range listOf(plan) {
			if err := w.object(a, value.List().AppendMutable().Message(), objectOf(element(config, i)), objectOf(one)); err != nil {
				return err
			}
		}
	case kindObjectMap:
		for key, one := range objectOf(plan) {
			entry := value.Map().Mutable(protoreflect.ValueOfString(key).MapKey()).Message()
			if err := w.object(a, entry, objectOf(objectOf(config)[key]), objectOf(one)); err != nil {
				return err
			}
		}
	default:
		if err := w.object(a, value.Message(), objectOf(config), objectOf(plan)); err != nil {
			return err
		}
		if a.EmptyIsUnset && proto.Size(value.Message().Interface()) == 0 {
			a.clear(message)
		}
	}
	return nil
}

// secret stores what is new or rotated of a write-only attribute, and removes what the plan removes.
func (w *writing) secret(a *attribute, message protoreflect.Message) error {
	value, given := a.get(message), lookUp(w.config, a.path)
	put := func(key string, secret any) {
		if a.Kind != kindTable {
			value = secret
			return
		}
		if value == nil {
			value = object{}
		}
		objectOf(value)[key] = secret
	}
	for name, key := range a.names(value) {
		removed := slices.Contains(w.before, any(name)) && !slices.Contains(w.after, any(name))
		if removed && a.plain() == nil && !setByCustomer(message, a, key) { // a plain twin has cleared or replaced the field
			put(key, nil)
		}
	}
	if list, ok := given.([]any); ok && len(list) == 0 && w.rotates { // secret_names may lack those that nodes have made
		value = nil
	}
	for name, key := range a.names(given) {
		switch {
		case !slices.Contains(w.after, any(name)) || !w.rotates && slices.Contains(w.before, any(name)):
		case a.Kind == kindTable:
			put(key, objectOf(given)[key])
		default:
			put(key, given)
		}
	}
	return a.set(message, value)
}
