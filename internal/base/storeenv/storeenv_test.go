package storeenv

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Package origin/cloud tests Env.Endpoint against the drivers.

func TestCanonical(t *testing.T) {
	const amazon = "s3.amazonaws.com"
	for endpoint, want := range map[string]string{
		"":                                    amazon,
		"https://s3.eu-west-1.amazonaws.com/": amazon,
		"https://s3-fips.dualstack.us-east-1.amazonaws.com":      amazon,
		"https://bucket.vpce-1a.s3.us-east-1.vpce.amazonaws.com": amazon,
		"https://s3-1.us-east-1.elb.amazonaws.com":               "s3-1.us-east-1.elb.amazonaws.com",
		"https://MinIO:443/":                                     "minio",
		"minio:9000":                                             "minio:9000",
		"http://user:secret@minio:9000/tenant/?sig=secret":       "minio:9000/tenant",
	} {
		require.Equal(t, want, Canonical("s3", endpoint), endpoint)
	}
}
