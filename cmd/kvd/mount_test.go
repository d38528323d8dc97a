package main

import (
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
)

func TestSettingsOfAClusterRuleOutAnEmbeddedNode(t *testing.T) {
	for flag, embeds := range map[string]bool{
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
		require.Equal(t, embeds, s.embeds, flag)
	}
}
