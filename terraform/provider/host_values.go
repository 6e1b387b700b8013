package provider

import (
	"cmp"
	"strings"

	pb "spillway.example/go/spillwayv1"
)

// leavesHost says whether a value that chooses a vendor's server, such as a subdomain, chooses another. It follows `changed_host` in the
// broker's convert/host_values.py.
func leavesHost(before, after httpSettings, shared *pb.HttpTarget, policy *pb.DeliveryPolicy) bool {
	for part, need := range policy.GetNeeds() {
		server := func(settings httpSettings) string {
			name := strings.TrimPrefix(part, "values.")
			text := strings.TrimSpace(cmp.Or(settings.GetValues()[name], shared.GetValues()[name], need.GetDefault()))
			return cmp.Or(originOf(text), strings.ToLower(text))
		}
		isOptional := need.Required != nil && !need.GetRequired()
		if need.GetHost() && server(before) != server(after) && (server(before) != "" || isOptional) {
			return true
		}
	}
	return false
}
