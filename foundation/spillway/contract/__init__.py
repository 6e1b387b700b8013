"""What clients, brokers and dispatchers must agree on but protobuf cannot express: limits, hashing,
the fields of a policy, and the evaluation of filters, mappings and tracking plans."""
