module senders

go 1.27

require github.com/segmentio/analytics-go/v3 v3.4.0

require github.com/google/uuid v1.6.0 // indirect
