package objecturl

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestIsImmutable(t *testing.T) {
	commit := strings.Repeat("0a", 20)
	for dir, want := range map[string]bool{
		"hf://org/m@" + commit + "/":                true,
		"hf://datasets/org/d@" + commit + "/train/": true,
		"hf://org/m/":                    false,
		"hf://org/m@v1.0/":               false,
		"hf://org/m@" + commit + "-fix/": false,
		"hf://org/m/dir@" + commit + "/": false,
		"s3://org/m@" + commit + "/":     false,
	} {
		require.Equal(t, want, IsImmutable(dir), dir)
	}
}
