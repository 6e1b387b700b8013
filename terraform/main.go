// Command terraform-provider-spillway lets Terraform and OpenTofu manage a Spillway cluster. See docs/operate/terraform.md.
package main

import (
	"context"
	"log"
	"os"
	"runtime/debug"

	"github.com/hashicorp/terraform-plugin-framework/providerserver"

	"spillway.example/terraform-provider-spillway/provider"
)

// `make rename` sets the address. Hosts that end in .example are reserved (RFC 2606), so nobody can publish another provider there.
const address = "spillway.example/spillway/spillway"

func main() {
	// By default the framework writes trace lines for each attribute, which Terraform reads and drops.
	if os.Getenv("TF_LOG")+os.Getenv("TF_LOG_PROVIDER")+os.Getenv("TF_LOG_SDK") == "" {
		os.Setenv("TF_LOG_SDK", "warn")
	}
	debug.SetGCPercent(400) // the heap is small, and nearly all of it is short-lived
	if err := providerserver.Serve(context.Background(), provider.New, providerserver.ServeOpts{Address: address}); err != nil {
		log.Fatal(err)
	}
}
