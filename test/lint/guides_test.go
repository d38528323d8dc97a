package lint

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// maxIntroductionWords leaves room for a title and about two sentences.
const maxIntroductionWords = 60

var (
	markdownComment = regexp.MustCompile(`<!--.*?-->`)
	// A command follows a prompt, and continues after a line that ends in a backslash.
	consoleCommand = regexp.MustCompile(`(?m)^\$ (.*\\\n)*.*\n`)
)

// TestGuidesOpenWithACommand checks that each guide starts with a command and its output.
func TestGuidesOpenWithACommand(t *testing.T) {
	for _, dir := range []string{"using", "operating"} {
		guides, err := filepath.Glob(filepath.Join("../../docs", dir, "*.md"))
		require.NoError(t, err)
		require.NotEmpty(t, guides)
		for _, guide := range guides {
			t.Run(dir+"/"+filepath.Base(guide), func(t *testing.T) {
				text, err := os.ReadFile(guide)
				require.NoError(t, err)
				introduction, rest, _ := strings.Cut(string(text), "```")
				block, _, _ := strings.Cut(rest, "```")
				language, session, _ := strings.Cut(block, "\n")

				words := strings.Fields(markdownComment.ReplaceAllString(introduction, ""))
				assert.LessOrEqual(t, len(words), maxIntroductionWords, "words before the first code block")
				require.Equal(t, "console", language, "language of the first code block")
				assert.Regexp(t, consoleCommand, session, "the first code block has no command")
				output := consoleCommand.ReplaceAllString(session, "")
				assert.Regexp(t, `\w`, output, "the first code block shows no output")
			})
		}
	}
}
