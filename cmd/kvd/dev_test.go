package main

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDevRefusesTLS(t *testing.T) {
	for _, args := range [][]string{{"--credentials=certs/node"}, {"--tls-cert", "node.crt"}} {
		s := &devSettings{nodes: 1, temporary: true, nodeArgs: args}
		require.ErrorContains(t, s.run(t.Context(), io.Discard, io.Discard), "use kvd start", args)
	}
}
