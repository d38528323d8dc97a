package origin

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestStoreOf(t *testing.T) {
	stores := []Store{{URL: "s3://b/runs/"}, {URL: "s3://"}}
	for url, want := range map[string][2]string{
		"s3://b/runs/":   {"s3://b/runs/", ""},
		"s3://b/runs/1/": {"s3://b/runs/", "1"},
		"s3://b/runs2/":  {"s3://", "b/runs2"},
	} {
		s, inside := storeOf(stores, url)
		require.Equal(t, want, [2]string{s.URL, inside})
	}
	require.ErrorContains(t, CheckInStores(stores, "gs://b/"), "--store gs://b/")
	require.EqualError(t, CheckInStores(stores, "s3a://b/"),
		"s3a:// is not supported; use one of az://, file://, gs://, hf://, s3://")
}
