package provider

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "spillway.example/go/spillwayv1"
)

// A plan has a node try each change. A refusal is an error only if nothing else in the apply can lift it, and otherwise a warning: the
// provider sees only the changes that a resource depends on, and a cluster that it cannot ask may be made by the same apply.

const (
	trialTimeMax = 15 * time.Second

	missingSummary = "A destination or route does not exist"
	missingRemedy  = ". The apply will fail unless it is created first. If Terraform creates it, refer to that resource."
)

// A trial is a change that is planned.
type trial struct {
	values  object
	message proto.Message // as an apply would send it
	fresh   proto.Message // as it would for a new resource
	warn    func(summary, detail string)
}

// refused is a node's verdict on a field.
type refused struct{ field, text string }

func (r *refused) Error() string { return r.field + ": " + r.text }

// outlook has what the plan has shown so far. Terraform plans a resource after those that it depends on, in one process of the provider.
type outlook struct {
	sync.Mutex
	inState map[subject]bool
	changes map[subject]bool // whether the change creates it
	routes  map[string]*pb.Route
	stopped bool // the cluster could not be asked
}

// A subject is a destination or route, which share their names, or else a tenant of one.
type subject struct {
	name     string
	tenant   string
	isTenant bool
}

func subjectOf(values object) subject {
	if place, ok := values["destination"]; ok {
		return subject{textOf(place), textOf(values["name"]), true}
	}
	return subject{name: textOf(values["name"]) + textOf(values["source"])}
}

// locked runs a function that uses the outlook.
func (o *outlook) locked(use func()) {
	o.Lock()
	defer o.Unlock()
	if o.changes == nil {
		o.inState, o.changes, o.routes = map[subject]bool{}, map[subject]bool{}, map[string]*pb.Route{}
	}
	use()
}

// try reports what would keep a planned change from being stored. `prior` is nil for a new resource.
func (r *managed) try(ctx context.Context, config, prior object, diags *diag.Diagnostics) {
	api, ok := r.api.(trying)
	if !ok || r.cluster == nil {
		return
	}
	c, it, action := r.cluster, subjectOf(config), "update"
	var inState bool
	c.outlook.locked(func() { c.outlook.changes[it], inState = prior == nil, c.outlook.inState[it] })
	var guessed []string
	guess := r.schema.withStandIns(config, &guessed)
	if !known(r.schema.inputs(guess)) {
		return // Terraform plans it again before it applies it
	}
	if prior == nil {
		action = "create"
	}
	r.ask(ctx, diags, func(ctx context.Context) error {
		t := trial{values: r.schema.plan(guess, prior, new(diag.Diagnostics)), warn: diags.AddWarning}
		var err error
		if t.fresh, err = r.schema.request(r.api.message(), guess, nil, r.schema.plan(guess, nil, new(diag.Diagnostics))); err != nil {
			return err
		}
		t.message, t.values = t.fresh, r.schema.withRemovals(guess, prior, t.values)
		found, err := r.api.get(ctx, c, t.values)
		switch code := status.Code(err); {
		case code == codes.OK && prior == nil && isLeftover(found.message):
			takeOver(found.message.(*pb.Tenant), t.message.(*pb.Tenant), t.values)
		case code == codes.OK && prior == nil:
			if c.outlook.locked(func() { c.outlook.changes[it] = false }); !inState {
				t.warn("The "+r.schema.Name+" exists already", "The apply will fail unless it destroys the existing one first. To manage the existing one, import it.")
			}
			return nil
		case code == codes.OK:
			t.values, t.message, err = r.updateOf(ctx, found.message, guess, prior, t.values)
		case code == codes.NotFound || code == codes.InvalidArgument: // the trial names a wrong name
			err = nil
		}
		if err == nil {
			err = api.try(ctx, c, t)
		}
		verdict, ok := errors.AsType[*refused](err)
		if !ok {
			return err
		}
		at := r.schema.locate(verdict.field, config).String()
		if !slices.ContainsFunc(guessed, func(prefix string) bool { return strings.HasPrefix(at, prefix) }) {
			r.schema.report(action, verdict, config, diags)
		}
		return nil
	})
}

// tryRemoval warns if a destroy would be refused now. Until the apply, messages may be delivered.
func (r *managed) tryRemoval(ctx context.Context, prior object, diags *diag.Diagnostics) {
	api, ok := r.api.(holding)
	if !ok || r.cluster == nil || prior[forceDestroy] == true {
		return
	}
	r.ask(ctx, diags, func(ctx context.Context) error {
		err := api.checkEmpty(ctx, r.cluster, prior)
		if errors.Is(err, errNotEmpty) {
			diags.AddWarning("The "+r.schema.Name+" cannot be destroyed yet", err.Error())
		} else if status.Code(err) != codes.NotFound {
			return err
		}
		return nil
	})
}

// ask runs the calls of a trial, and warns if they fail. After a failure that others would meet, too, it runs none.
func (r *managed) ask(ctx context.Context, diags *diag.Diagnostics, calls func(context.Context) error) {
	o, stopped := &r.cluster.outlook, false
	if o.locked(func() { stopped = o.stopped }); stopped {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, trialTimeMax)
	defer cancel()
	err := r.cluster.call(ctx, calls)
	if err == nil {
		return
	}
	if o.locked(func() { stopped, o.stopped = o.stopped, o.stopped || status.Code(err) != codes.PermissionDenied }); !stopped {
		diags.AddWarning("The cluster has not checked this plan", "The apply may be refused: "+status.Convert(err).Message())
	}
}

// withStandIns returns a copy of an object with made-up values for URLs and secrets that are not known yet, so that the rest can be tried.
// It notes the paths at which a refusal may be due to them.
func (a *attribute) withStandIns(config object, guessed *[]string) object {
	found := maps.Clone(config)
	for _, child := range a.Attributes {
		switch value := config[child.Name]; {
		case known(value):
		case child.Kind == kindObject && objectOf(value) != nil:
			found[child.Name] = child.withStandIns(objectOf(value), guessed)
		case child.StandIn != nil:
			found[child.Name], *guessed = child.StandIn, append(*guessed, child.StandInAffects...)
		}
	}
	return found
}

// judged has a node try definitions. It returns the first refusal, and the position of its definition.
func (c *cluster) judged(ctx context.Context, request *pb.ValidateDefinitionsRequest) (int, error) {
	response, err := c.admin.ValidateDefinitions(ctx, request)
	for i, verdict := range response.GetVerdicts() {
		if code := codes.Code(verdict.GetCode()); code == codes.InvalidArgument || code == codes.AlreadyExists {
			field, text, _ := strings.Cut(verdict.GetMessage(), ": ")
			return i, &refused{field, text}
		} else if code != codes.OK {
			return i, status.Error(code, verdict.GetMessage())
		}
	}
	return 0, err
}
