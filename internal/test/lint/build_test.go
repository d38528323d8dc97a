package lint

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestClientsDoNotLinkTheServer also sees indirect imports, which TestImports does not.
func TestClientsDoNotLinkTheServer(t *testing.T) {
	list := exec.Command("go", "list", "-buildvcs=false", "-f", `{{.ImportPath}} {{join .Deps " "}}`,
		"./client", "./cmd/kvctl", "./cmd/kvd-agent", "./cmd/kvd-csi", "./cmd/kvd-s3")
	list.Dir = "../../.."
	list.Stderr = t.Output()
	out, err := list.Output()
	require.NoError(t, err)
	require.NotEmpty(t, out)
	for line := range strings.Lines(string(out)) {
		packages := strings.Fields(line)
		for _, dependency := range packages[1:] {
			ofServer := matches(dependency, "github.com/cockroachdb/...", "go.etcd.io/raft/...", modulePrefix+"server/...")
			assert.False(t, ofServer, "%s links %s", packages[0], dependency)
		}
	}
}

// TestBuildFlagsAgree checks that all ways to build kvd share Go's build cache. The image is built by
// make, and tests inherit its GOFLAGS.
func TestBuildFlagsAgree(t *testing.T) {
	read := func(name string) string {
		text, err := os.ReadFile("../../../" + name)
		require.NoError(t, err)
		return string(text)
	}
	match := regexp.MustCompile(`(?m)^TAGS = (.+)$`).FindStringSubmatch(read("Makefile"))
	require.NotNil(t, match)
	tags := match[1]
	for name, flags := range map[string]string{
		"Makefile":              "env GOFLAGS) -trimpath -tags=$(TAGS)\n",
		"python/hatch_build.py": `GOFLAGS = "-trimpath -tags=` + tags + `"`,
		".goreleaser.yaml":      "flags: [-trimpath, -buildvcs=false]\n    tags: [" + tags + "]",
		"jepsen/build.go":       `"chaos,` + tags + `"`,
	} {
		assert.True(t, strings.Contains(read(name), flags), "%s lacks %q", name, flags)
	}
}
