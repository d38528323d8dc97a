package main

import (
	"os"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

func TestSettingsOfAClusterRuleOutTheLocalCache(t *testing.T) {
	t.Setenv("XDG_DATA_HOME", t.TempDir())
	for flag, isLocal := range map[string]bool{
		"--read-only":     true,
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
		s.cluster.Endpoints = []string{"127.0.0.1:1"} // a default at which nothing listens
		require.NoError(t, s.chooseNode(fs, "s3://bucket"))
		require.Equal(t, isLocal, s.local, flag)
	}
}

func TestUnflushedDevClusterRulesOutTheLocalCache(t *testing.T) {
	t.Setenv("XDG_DATA_HOME", t.TempDir())
	t.Setenv("KVD_ENDPOINTS", "")
	choose := func() error {
		s := &mountSettings{}
		fs := pflag.NewFlagSet("", pflag.ContinueOnError)
		s.define(fs)
		s.cluster.Endpoints = []string{"127.0.0.1:1"}
		return s.chooseNode(fs, "s3://bucket")
	}
	dir := t.TempDir()
	start := func() (undo func() error) {
		undo, err := writeDevNote(dir, "run it again")
		require.NoError(t, err)
		return undo
	}

	require.NoError(t, start()())
	require.NoError(t, choose(), "the cluster failed to start")
	start()
	require.NoError(t, start()())
	require.ErrorContains(t, choose(), "run it again", "it was killed, and then failed to start")
	require.NoError(t, removeDevNote(dir))
	require.NoError(t, choose(), "it has stopped cleanly")
	start()
	require.NoError(t, os.RemoveAll(dir))
	require.NoError(t, choose(), "its data was given up")
}

func TestUnknownRevisionOfHubURL(t *testing.T) {
	err := explainRevision(client.ErrUnknownRevision, "hf://org/name", "feature/x")
	require.ErrorIs(t, err, client.ErrUnknownRevision)
	require.ErrorContains(t, err, "hf://ORG/MODEL@feature%2Fx")
	require.Equal(t, client.ErrUnknownRevision, explainRevision(client.ErrUnknownRevision, "s3://bucket", "main"))
	require.NoError(t, explainRevision(nil, "hf://org/name", "run-42"))
}
