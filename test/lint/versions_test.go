package lint

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/buildinfo"
)

// submatches returns what the first group of a pattern matches in a file of the repository.
func submatches(t *testing.T, file, pattern string) []string {
	text, err := os.ReadFile("../../" + file)
	require.NoError(t, err)
	var found []string
	for _, match := range regexp.MustCompile("(?m)"+pattern).FindAllStringSubmatch(string(text), -1) {
		found = append(found, match[1])
	}
	return found
}

// TestVersionsAgree checks the files that have to repeat the number in buildinfo's VERSION.
func TestVersionsAgree(t *testing.T) {
	assert.Equal(t, []string{buildinfo.Version()}, submatches(t, "deploy/helm/kvd/Chart.yaml", `^version: (.*)`))

	current, _, _ := strings.Cut(buildinfo.Version(), "-") // a release candidate has no section of its own
	versions := append(submatches(t, ".ci/releases", `^(\d+\.\d+\.\d+) [0-9a-f]{40}$`), current)
	assert.Len(t, submatches(t, ".ci/releases", `^([^#\n].*)`), len(versions)-1, "a line is not NUMBER COMMIT")
	slices.Reverse(versions)
	assert.Equal(t, versions, submatches(t, "CHANGELOG.md", `^## (.*)`))
	assert.Subset(t, versions, submatches(t, "docs/operating/upgrading.md", `^### To (.*)`))
	assert.Equal(t, []string{current}, submatches(t, "docs/operating/upgrading.md", `^kvd (\d\S*)`))
}

var (
	// The caption of a measurement is the only place that may say which commit was measured.
	caption = regexp.MustCompile(`(?s)<sub>.*?</sub>`)
	// The IDs of revisions and tokens have 16 digits, and so are not taken for hashes.
	hash = regexp.MustCompile(`\b([0-9a-f]{7,12}|[0-9a-f]{40})\b`)
)

// commitsIn returns the words of a page that look like the hash of a commit.
func commitsIn(page string) []string {
	return slices.DeleteFunc(hash.FindAllString(caption.ReplaceAllString(page, ""), -1), func(word string) bool {
		return !strings.ContainsAny(word, "abcdef") || !strings.ContainsAny(word, "0123456789")
	})
}

func TestCommitsIn(t *testing.T) {
	page := "Since `0123abc`, 1048576 bytes of run-8f3a0c5d12e4b6a7 are defaced.\n<sub>At\n0123456789ab.</sub>"
	require.Equal(t, []string{"0123abc"}, commitsIn(page))
}

func TestDocumentsNameNoCommit(t *testing.T) {
	for _, file := range markdownFiles(t) {
		assert.Empty(t, commitsIn(readProse(t, file)), "%s names a commit; write its number from .ci/releases", file)
	}
}
