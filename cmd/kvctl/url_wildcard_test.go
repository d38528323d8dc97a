package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestURLsAreNeitherPatternsNorLiteralPrefixes(t *testing.T) {
	withSlowBucket(t, func(t *testing.T, b *slowBucket) {
		b.Put("runs/step-1000/model", []byte("weights"))
		for line, want := range map[string]string{
			"del --prefix s3://b/runs/step-100 --literal":                 "always names a directory",
			"mv --prefix s3://b/runs/step-100 s3://b/runs/best --literal": "always names a directory",
			"token create job --grant s3://b/runs/*:read":                 "no wildcards",
		} {
			stderr, code := b.run(line)
			require.Equal(t, exitUsage, code, "%s: %s", line, stderr)
			require.Contains(t, stderr, want)
		}
	})
}
