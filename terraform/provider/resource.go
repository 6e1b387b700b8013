package provider

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "spillway.example/go/spillwayv1"
)

// An api makes the calls for one type of resource. `values` is a plan or a state, and says which one is meant.
type api interface {
	message() proto.Message
	// identify returns the attributes that an import's id stands for.
	identify(id string) (object, error)
	// get returns NotFound if it does not exist.
	get(ctx context.Context, c *cluster, values object) (*stored, error)
	create(ctx context.Context, c *cluster, values object, message proto.Message) (*stored, error)
	// update returns Aborted if the message's etag is not current.
	update(ctx context.Context, c *cluster, values object, message proto.Message) (*stored, error)
	// remove may return a leftover, which is only a warning.
	remove(ctx context.Context, c *cluster, values object) error
}

// A trying api can have a node try a change.
type trying interface {
	// try returns *refused if the change would be.
	try(ctx context.Context, c *cluster, t trial) error
}

// A holding api has resources with messages.
type holding interface {
	// checkEmpty returns errNotEmpty if it has messages or dead letters.
	checkEmpty(ctx context.Context, c *cluster, values object) error
}

// A sealing api has resources whose secrets nodes may seal.
type sealing interface {
	// unchanged says whether storing `inClear` would leave `present` as it is.
	unchanged(ctx context.Context, c *cluster, values object, present, inClear proto.Message) (bool, error)
}

var apis = map[string]api{
	"destination": destinations{}, "route": routes{}, "tenant": tenants{}, "token": tokens{}, "tracking_plan": trackingPlans{},
}

// stored is what a node has of a resource.
type stored struct {
	message  proto.Message
	beside   object // attributes that are not in the message
	warnings []string
}

// Before an update is tried again. The node that was read may have been behind.
const conflictPause = 100 * time.Millisecond

var errChangedSincePlan = errors.New("it was changed outside of Terraform since it was last read, so nothing was stored; plan again")

// managed is a type of resource.
type managed struct {
	schema  *attribute
	api     api
	cluster *cluster
}

func (r *managed) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_" + r.schema.Name
}

func (r *managed) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: r.schema.Description, Attributes: r.schema.terraformAttributes()}
}

func (r *managed) Configure(_ context.Context, req resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	r.cluster, _ = req.ProviderData.(*cluster)
}

func (r *managed) ValidateConfig(_ context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	written := objectOf(fromTerraform(req.Config.Raw))
	r.schema.validate(written, path.Empty(), &resp.Diagnostics)
	validateRecipe(written, &resp.Diagnostics)
	if !resp.Diagnostics.HasError() {
		r.schema.warnOfOpenDefaults(written, &resp.Diagnostics)
	}
	if r.api == (tokens{}) {
		validateToken(written, &resp.Diagnostics)
	}
}

func (r *managed) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	written, before := r.valuesOf(req.Config.Raw), r.valuesOf(req.State.Raw)
	config, prior := r.schema.expanded(written), whole(before)
	if req.Plan.Raw.IsNull() {
		r.tryRemoval(ctx, prior, &resp.Diagnostics)
		return
	}
	if !known(written[recipeName]) {
		addError(path.Root(recipeName), "Invalid value", "must be known at the time of the plan", &resp.Diagnostics)
		return
	}
	if err := r.keepSealed(ctx, config, prior); err != nil {
		r.schema.report("read", err, config, &resp.Diagnostics)
		return
	}
	plan := r.schema.plan(config, prior, &resp.Diagnostics)
	if r.schema.child(withRecipe) != nil {
		plan = r.schema.folded(objectOf(r.schema.plannedObject(r.schema.withDefaults(written, plan), before)), plan)
	}
	for _, child := range r.schema.Attributes {
		if prior != nil && child.Replaces && !child.same(plan[child.Name], prior[child.Name]) {
			resp.RequiresReplace.Append(path.Root(child.Name))
		}
	}
	if expired(prior) {
		plan[expireTime] = unknown{}
		resp.RequiresReplace.Append(path.Root(expireTime))
	}
	resp.Plan.Raw = toTerraform(req.Plan.Raw.Type(),
		r.schema.withGivenKeys(plan, objectOf(fromTerraform(req.Config.Raw)), objectOf(fromTerraform(req.State.Raw))))

	if prior != nil && r.cluster != nil && r.api != (tokens{}) {
		r.cluster.outlook.locked(func() { r.cluster.outlook.inState[subjectOf(prior)] = true })
	}
	if len(resp.RequiresReplace) > 0 { // Terraform plans the new one next
		r.tryRemoval(ctx, prior, &resp.Diagnostics)
	} else if !equal(plan, before) {
		r.schema.warnOfNewDefaults(written, config, prior, &resp.Diagnostics)
		r.try(ctx, r.schema.expanded(r.valuesOf(req.Config.Raw)), prior, &resp.Diagnostics) // without sealed text
	}
	if prior != nil && len(resp.RequiresReplace) == 0 {
		r.checkSecrets(ctx, config, prior, whole(plan), &resp.Diagnostics)
	}
}

// valuesOf returns a configuration, plan or state with the keys that nodes have.
func (r *managed) valuesOf(raw tftypes.Value) object {
	return r.schema.withKeys(objectOf(fromTerraform(raw)), plainKey)
}

// keepSealed gives the configuration the sealed text of an imported state, where that stands for the configured value.
func (r *managed) keepSealed(ctx context.Context, config, prior object) error {
	if !slices.ContainsFunc(r.schema.secrets(), func(secret *attribute) bool {
		return secret.plain() != nil && isSealed(lookUp(prior, secret.plain().path))
	}) {
		return nil
	}
	return r.cluster.call(ctx, func(ctx context.Context) error {
		found, err := r.api.get(ctx, r.cluster, prior)
		if err != nil {
			return err
		}
		_, same, err := r.unsealed(ctx, found, prior, config)
		for _, one := range same {
			if sealed := lookUp(prior, one.path); isSealed(sealed) {
				objectOf(lookUp(config, one.path[:strings.LastIndex(one.path, ".")]))[one.Name] = sealed
			}
		}
		return err
	})
}

// unsealed replaces sealed text with the given values, if the node confirms that it stands for them. It also returns their attributes.
func (r *managed) unsealed(ctx context.Context, found *stored, prior, values object) (*stored, []*attribute, error) {
	inClear, replaced := r.schema.inClear(found.message, values)
	if replaced == nil {
		return found, nil, nil
	}
	if same, err := r.api.(sealing).unchanged(ctx, r.cluster, prior, found.message, inClear); !same {
		return found, nil, err
	}
	return &stored{message: inClear, beside: found.beside}, replaced, nil
}

// stateOf returns the state for what a node has, in the spellings of `values`.
func (r *managed) stateOf(ctx context.Context, found *stored, values object) (object, error) {
	found, _, err := r.unsealed(ctx, found, values, values)
	return r.schema.state(found, values), err
}

func (r *managed) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	shown := r.valuesOf(req.State.Raw)
	prior := whole(shown)
	var state object
	err := r.cluster.call(ctx, func(ctx context.Context) error {
		found, err := r.api.get(ctx, r.cluster, prior)
		if err == nil {
			state, err = r.stateOf(ctx, found, prior)
		}
		return err
	})
	switch status.Code(err) {
	case codes.OK:
		if shown[recipeName] != nil {
			state = r.schema.folded(r.schema.withOutputs(shown, state), state)
		}
		if isImport(prior) {
			state = r.schema.withKeys(state, keyAsExpression)
		}
		resp.State.Raw = toTerraform(req.State.Raw.Type(), state)
	case codes.NotFound:
		resp.State.RemoveResource(ctx)
	default:
		r.schema.report("read", err, prior, &resp.Diagnostics)
	}
}

func (r *managed) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	config, shown := r.schema.expanded(r.valuesOf(req.Config.Raw)), objectOf(fromTerraform(req.Plan.Raw))
	plan := whole(r.valuesOf(req.Plan.Raw))
	var made *stored
	err := r.cluster.call(ctx, func(ctx context.Context) error {
		message, err := r.schema.request(r.api.message(), config, nil, plan)
		if err == nil {
			made, err = r.api.create(ctx, r.cluster, r.schema.withRemovals(config, nil, plan), message)
		}
		return err
	})
	if err != nil {
		r.schema.report("create", err, config, &resp.Diagnostics)
		return
	}
	r.schema.warn(made.warnings, config, &resp.Diagnostics)
	resp.State.Raw = toTerraform(req.Plan.Raw.Type(), r.applied(shown, made))
}

func (r *managed) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	config, shown := r.schema.expanded(r.valuesOf(req.Config.Raw)), objectOf(fromTerraform(req.Plan.Raw))
	prior, plan := whole(r.valuesOf(req.State.Raw)), whole(r.valuesOf(req.Plan.Raw))
	var made *stored
	err := r.cluster.call(ctx, func(ctx context.Context) (err error) {
		for {
			if made, err = r.replace(ctx, config, prior, plan); status.Code(err) != codes.Aborted {
				return err
			}
			select {
			case <-ctx.Done():
				return err
			case <-time.After(conflictPause):
			}
		}
	})
	if err != nil {
		r.schema.report("update", err, config, &resp.Diagnostics)
		return
	}
	r.schema.warn(made.warnings, config, &resp.Diagnostics)
	resp.State.Raw = toTerraform(req.Plan.Raw.Type(), r.applied(shown, made))
}

// replace reads a resource, and stores the plan with the etag that it has read. The state's etag would not do: a customer's change, or a
// rotated secret, is no reason to fail. A change of what Terraform manages is one, since the plan did not show that it would be undone.
// The update starts from what is stored, so that secrets which the configuration does not give are kept.
func (r *managed) replace(ctx context.Context, config, prior, plan object) (*stored, error) {
	found, err := r.api.get(ctx, r.cluster, prior)
	if err != nil {
		return nil, err
	}
	expected := false
	for _, values := range []object{prior, plan} { // it is as planned if the response to an earlier attempt was lost
		now, err := r.stateOf(ctx, found, values)
		if err != nil {
			return nil, err
		}
		if expected = !r.schema.drifted(config, now, values); expected {
			break
		}
	}
	if !expected {
		return nil, errChangedSincePlan
	}
	values, message, err := r.updateOf(ctx, found.message, config, prior, plan)
	if err != nil {
		return nil, err
	}
	made, err := r.api.update(ctx, r.cluster, values, message)
	if err == nil && r.api == (destinations{}) && leavesCredentials(config) && rotates(prior, plan) {
		// The node has left out the secrets whose values are the old ones, such as a recipe's constant header. The new version asks for all.
		if message, err = r.schema.request(made.message, config, prior, plan); err == nil {
			return r.api.update(ctx, r.cluster, values, message)
		}
	}
	return made, err
}

// updateOf returns the arguments of the update that makes `base` what is planned. It returns *refused for what nodes cannot judge, as
// they do not know which parts of a message the configuration has.
func (r *managed) updateOf(ctx context.Context, base proto.Message, config, prior, plan object) (object, proto.Message, error) {
	values := r.schema.withRemovals(config, prior, plan)
	message, err := r.schema.request(base, config, prior, plan)
	if err != nil {
		return nil, nil, err
	}
	tenant, ok := base.(*pb.Tenant)
	if !ok {
		if before, ok := base.(*pb.Destination); ok && leavesCredentials(config) {
			after := message.(*pb.Destination)
			left := r.schema.originBound(before.GetHttp(), after.GetHttp(), nil, after.GetPolicy())
			err = r.schema.checkRenewed(left, config, prior, plan)
		}
		return values, message, err
	}
	if err := r.schema.nameLostRules(values, prior); err != nil {
		return nil, nil, err
	}
	if err := r.schema.checkCustomersURL(tenant, config, prior, plan); err != nil {
		return nil, nil, err
	}
	values[updateMask], values[signingSecret] = r.schema.changedFields(config, prior, plan), prior[signingSecret]
	if config[moveCredentials] != true && slices.Contains(listOf(values[updateMask]), any("http")) {
		message, err = r.withoutOldCredentials(ctx, tenant, message, config, prior, plan)
	}
	return values, message, err
}

// applied returns the state after a change: the plan, with the outputs that the node gave.
func (r *managed) applied(plan object, made *stored) any {
	return resolved(plan, r.schema.state(made, objectOf(resolved(whole(plan), nil))))
}

func (r *managed) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	prior := r.valuesOf(req.State.Raw)
	err := r.cluster.call(ctx, func(ctx context.Context) error { return r.api.remove(ctx, r.cluster, prior) })
	if rest, ok := err.(leftover); ok {
		resp.Diagnostics.AddWarning("The "+r.schema.Name+" stays disabled", rest.Error())
	} else if err != nil && status.Code(err) != codes.NotFound {
		r.schema.report("destroy", err, prior, &resp.Diagnostics)
	}
}

func (r *managed) ImportState(_ context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	values, err := r.api.identify(req.ID)
	if err != nil {
		r.schema.report("import", err, nil, &resp.Diagnostics)
		return
	}
	resp.State.Raw = toTerraform(resp.State.Raw.Type(), values)
}
