package lint

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// linked returns the packages that match a pattern among all that pkg imports, even indirectly, which
// TestImports does not see.
func linked(t *testing.T, pkg string, patterns ...string) []string {
	list := exec.Command("go", "list", "-buildvcs=false", "-deps", modulePrefix+pkg)
	list.Dir = "../.."
	list.Stderr = t.Output()
	out, err := list.Output()
	require.NoError(t, err)
	return slices.DeleteFunc(strings.Fields(string(out)), func(dep string) bool { return !matches(dep, patterns...) })
}

func TestClientsDoNotLinkTheServer(t *testing.T) {
	server := []string{"github.com/cockroachdb/...", "go.etcd.io/raft/...", modulePrefix + "server/..."}
	require.NotEmpty(t, linked(t, "client/kvdtest", server...))
	for _, pkg := range []string{
		"client", "internal/sdk/admin", "client/clientprom", "client/local",
		"cmd/kvctl", "cmd/kvd-agent", "cmd/kvd-csi", "cmd/kvd-s3",
	} {
		assert.Empty(t, linked(t, pkg, server...), pkg)
	}
}

func TestOnlyPackageLocalLinksCloudLibraries(t *testing.T) {
	cloud := []string{
		"github.com/aws/...", "github.com/Azure/...", "cloud.google.com/...", "google.golang.org/api/...",
		modulePrefix + "origin/cloud",
	}
	for _, pkg := range sdk {
		libraries := linked(t, pkg, cloud...)
		assert.Equal(t, pkg == "client/local", len(libraries) > 0, "%s links %v", pkg, libraries)
	}
}

// TestBuildFlagsAgree checks that all ways to build kvd share Go's build cache. The image is built by
// make, and tests inherit its GOFLAGS.
func TestBuildFlagsAgree(t *testing.T) {
	read := func(name string) string {
		text, err := os.ReadFile("../../" + name)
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
