// Package provider has the Terraform provider. One generic resource (resource.go) serves all types: schema.json says which attributes
// they have, and protobuf reflection converts them. A type adds only its calls.
package provider

import (
	"context"
	"os"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"spillway.example/go/spillway"
)

type spillwayProvider struct{}

// New returns the provider.
func New() provider.Provider { return spillwayProvider{} }

func (spillwayProvider) Metadata(_ context.Context, _ provider.MetadataRequest, resp *provider.MetadataResponse) {
	resp.TypeName = "spillway"
}

func (spillwayProvider) Schema(_ context.Context, _ provider.SchemaRequest, resp *provider.SchemaResponse) {
	resp.Schema.Attributes = map[string]schema.Attribute{}
	for _, one := range generated.Provider {
		var setting schema.Attribute = schema.StringAttribute{MarkdownDescription: one.Description, Optional: true, Sensitive: one.Sensitive}
		if one.Kind == kindTexts {
			setting = schema.ListAttribute{MarkdownDescription: one.Description, Optional: true, ElementType: types.StringType}
		}
		resp.Schema.Attributes[one.Name] = setting
	}
}

func (spillwayProvider) Configure(_ context.Context, req provider.ConfigureRequest, resp *provider.ConfigureResponse) {
	settings := objectOf(fromTerraform(req.Config.Raw))
	if !known(settings) {
		return // the same apply makes the cluster; planning new resources needs none
	}
	// The client knows what the variables mean, and Terraform starts a process for each provider block.
	if settings["token"] != nil || settings["token_file"] != nil {
		os.Unsetenv("SPILLWAY_TOKEN")
		os.Unsetenv("SPILLWAY_TOKEN_FILE")
	}
	for _, one := range generated.Provider {
		if value := settings[one.Name]; value == nil {
			settings[one.Name] = one.Default
		} else if one.Variable != "" {
			text := textOf(value)
			for _, part := range listOf(value) {
				text += textOf(part) + ","
			}
			if err := os.Setenv(one.Variable, strings.TrimSpace(text)); err != nil {
				resp.Diagnostics.AddAttributeError(path.Root(one.Name), "Invalid value", err.Error())
			}
		}
	}
	timeout, err := parseDuration(textOf(settings["timeout"]))
	if err == nil {
		err = checkUnit(textOf(settings["timeout"]))
	}
	if err != nil || timeout < time.Millisecond {
		resp.Diagnostics.AddAttributeError(path.Root("timeout"), "Invalid value", `timeout must be a duration above 0, such as "2m".`)
		return
	}
	config, err := spillway.ConfigFromEnv()
	var client *spillway.Client
	if err == nil {
		client, err = spillway.NewClient(config)
	}
	if err != nil {
		resp.Diagnostics.AddError("Invalid provider settings or SPILLWAY_* environment variables", err.Error())
		return
	}
	resp.ResourceData = &cluster{admin: client.Admin(), nodes: client.Cluster(), timeout: timeout}
}

func (spillwayProvider) Resources(context.Context) (found []func() resource.Resource) {
	for name, api := range apis {
		found = append(found, func() resource.Resource { return &managed{schema: generated.Resources[name], api: api} })
	}
	return found
}

func (spillwayProvider) DataSources(context.Context) []func() datasource.DataSource {
	return []func() datasource.DataSource{func() datasource.DataSource { return catalogSource{} }}
}
