package calls

import (
	"context"
)

// A scenario is an interface of kvd, and the tool that its user would otherwise take.
type scenario struct {
	name, summary string
	backend       backend
	baseline      string
	start         func(context.Context, *testbed) (kvd, baseline tool, err error)
	optIn         bool // it has only the file sets that name it
}

var scenarios = []scenario{
	{name: "go", summary: "the Go SDK, against AWS's", baseline: "AWS SDK", start: startGo},
	{name: "go-local", summary: withoutCluster, backend: bucketAlone, baseline: "AWS SDK", start: startGo},
	{name: "python", summary: "kvd.Client, against boto3", baseline: "boto3", start: inPython("kvd", "boto3")},
	{
		name:     "python-local",
		summary:  withoutCluster,
		backend:  bucketAlone,
		baseline: "boto3",
		start:    inPython("kvd", "boto3"),
	},
	{name: "fsspec", summary: "kvd://, against s3fs", baseline: "s3fs", start: inPython("fsspec", "s3fs")},
	{
		name:     "fsspec-local",
		summary:  withoutCluster,
		backend:  bucketAlone,
		baseline: "s3fs",
		start:    inPython("fsspec", "s3fs"),
	},
	{
		name:     "fsspec-cached",
		summary:  "kvd:// with use_listings_cache, against s3fs",
		baseline: "s3fs",
		start:    inPython("fsspec-cached", "s3fs"),
		optIn:    true,
	},
	{name: "mount", summary: "cp, mv and others on a mount, against rclone's", baseline: "rclone", start: startMounts},
	{name: "mount-local", summary: withoutCluster, backend: bucketAlone, baseline: "rclone", start: startMounts},
	{name: "kvctl", summary: "kvctl, against s5cmd", baseline: "s5cmd", start: startKvctl},
	{name: "kvctl-local", summary: withoutCluster, backend: bucketAlone, baseline: "s5cmd", start: startKvctl},
	{name: "s3", summary: "kvd-s3, against the bucket behind it", baseline: "the bucket", start: startGatewayToBucket},
	{
		name:     "s3-store",
		summary:  "kvd-s3 without a bucket, against MinIO",
		backend:  clusterAlone,
		baseline: "MinIO",
		start:    startGatewayAndMinIO,
	},
}

const withoutCluster = "the same without a cluster"
