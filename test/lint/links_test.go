package lint

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// repositoryURL is the prefix of absolute links to the files of this repository.
const repositoryURL = "https://github.com/kvd-io/kvd/blob/main/"

var (
	markdownCode    = regexp.MustCompile("(?s)```.*?```")
	markdownLink    = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	markdownHeading = regexp.MustCompile(`(?m)^#+ (.*)$`)
	notInAnchor     = regexp.MustCompile(`[^a-z0-9_ -]`)
)

// readProse returns a Markdown file without its code blocks.
func readProse(t *testing.T, file string) string {
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	return markdownCode.ReplaceAllString(string(text), "")
}

// anchors returns the names that GitHub gives to the headings of a Markdown file.
func anchors(t *testing.T, file string) []string {
	var names []string
	for _, heading := range markdownHeading.FindAllStringSubmatch(readProse(t, file), -1) {
		name := notInAnchor.ReplaceAllString(strings.ToLower(heading[1]), "")
		names = append(names, strings.ReplaceAll(name, " ", "-"))
	}
	return names
}

// markdownFiles returns the paths of the repository's documents.
func markdownFiles(t *testing.T) []string {
	var files []string
	err := filepath.WalkDir("../..", func(file string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() && slices.Contains([]string{".git", ".venv", "artifacts"}, entry.Name()) {
			return fs.SkipDir
		}
		if filepath.Ext(file) == ".md" {
			files = append(files, file)
		}
		return nil
	})
	require.NoError(t, err)
	require.NotEmpty(t, files)
	return files
}

// TestLinks checks that links within the repository lead to files and headings that exist.
func TestLinks(t *testing.T) {
	for _, file := range markdownFiles(t) {
		for _, link := range markdownLink.FindAllStringSubmatch(readProse(t, file), -1) {
			path, anchor, _ := strings.Cut(link[1], "#")
			target := file
			switch {
			case strings.HasPrefix(path, repositoryURL):
				target = filepath.Join("../..", strings.TrimPrefix(path, repositoryURL))
			case strings.Contains(path, ":"):
				continue
			case path != "":
				target = filepath.Join(filepath.Dir(file), path)
			}
			_, err := os.Stat(target)
			if assert.NoError(t, err, "link in %s", file) && anchor != "" {
				assert.Contains(t, anchors(t, target), anchor, "link in %s to %s", file, path)
			}
		}
	}
}

// PyPI shows the package's README apart from the repository, where a relative link leads nowhere.
func TestPyPIPageHasAbsoluteLinks(t *testing.T) {
	links := markdownLink.FindAllStringSubmatch(readProse(t, "../../python/README.md"), -1)
	require.NotEmpty(t, links)
	for _, link := range links {
		assert.Regexp(t, "^https://", link[1])
	}
}
