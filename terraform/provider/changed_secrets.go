package provider

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// checkSecrets fails a plan that would ignore a changed secret. The state cannot show such a change, so the configuration is compared with
// what the node has. The secret is not simply stored, because the node's may be the newer one.
func (r *managed) checkSecrets(ctx context.Context, config, prior, plan object, diags *diag.Diagnostics) {
	api, ok := r.api.(sealing)
	if !ok || r.cluster == nil || rotates(prior, plan) || diags.HasError() {
		return
	}
	var kept []any // the names of the configured secrets that the apply would not send
	stored := listOf(r.schema.withoutLeftCredentials(config, prior)[secretNames])
	for _, secret := range r.schema.secrets() {
		if given := lookUp(config, secret.path); known(given) {
			for name := range secret.names(given) {
				if slices.Contains(stored, any(name)) {
					kept = append(kept, name)
				}
			}
		}
	}
	if kept == nil {
		return
	}
	r.ask(ctx, diags, func(ctx context.Context) error {
		found, err := r.api.get(ctx, r.cluster, prior)
		if err != nil {
			return err
		}
		wanted := proto.Clone(found.message)
		w := writing{config: config, before: kept, after: kept, rotates: true}
		if err := w.onlySecrets(r.schema, wanted.ProtoReflect()); err != nil || proto.Equal(wanted, found.message) {
			return err
		}
		// Only a node can tell what a sealed secret stands for, and it does not tell a token that may only read.
		same, err := api.unchanged(ctx, r.cluster, prior, found.message, wanted)
		if status.Code(err) == codes.PermissionDenied {
			return nil
		}
		if err == nil && !same {
			addError(path.Root(secretsVersion), "A secret has changed", fmt.Sprintf("at least one of these differs from what is stored: %s. To "+
				"store those of the configuration, raise %s. To keep a stored one, take it out of the configuration",
				strings.Join(slices.Sorted(slices.Values(textsOf(kept))), ", "), secretsVersion), diags)
		}
		return err
	})
}

// onlySecrets writes the secrets of an object and of the objects inside it, and leaves all else as it is.
func (w *writing) onlySecrets(a *attribute, message protoreflect.Message) (err error) {
	for _, child := range a.Attributes {
		if child.Kind == kindObject && child.has(message) {
			err = w.onlySecrets(child, child.holder(message, true).Mutable(child.field()).Message())
		} else if slices.ContainsFunc(textsOf(w.after), child.owns) && child.WriteOnly {
			err = w.secret(child, message)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
