//go:build linux

package main

import (
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

func TestSettingsOfAClusterRuleOutTheLocalCache(t *testing.T) {
	for flag, isLocal := range map[string]bool{
		"--read-only":     true,
		"--endpoints=a:1": false,
		"--require-rdma":  false,
		"--cluster-id=id": false,
		"--token-file=t":  false,
		"--ca=ca.pem":     false,
	} {
		t.Setenv("KVD_ENDPOINTS", "")
		s := &mountSettings{}
		fs := pflag.NewFlagSet("", pflag.ContinueOnError)
		s.define(fs)
		require.NoError(t, fs.Parse([]string{flag}))
		require.Equal(t, isLocal, s.isLocal(fs, "s3://bucket"), flag)
		require.False(t, s.isLocal(fs, "namespace"), flag)
	}
}

func TestUnknownRevisionOfHubURL(t *testing.T) {
	err := explainSource(kvd.ErrUnknownRevision, "hf://org/name", "feature/x")
	require.ErrorIs(t, err, kvd.ErrUnknownRevision)
	require.ErrorContains(t, err, "hf://ORG/MODEL@feature%2Fx")
	require.ErrorContains(t, explainSource(kvd.ErrUnknownRevision, "s3://b", "main"), "kvctl -n s3://b revisions")
	require.NoError(t, explainSource(nil, "hf://org/name", "run-42"))
}
