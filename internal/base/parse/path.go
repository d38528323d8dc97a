package parse

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"regexp"
	"strings"
	"unicode"
)

// maxPathSize is the size of the longest path that Linux accepts.
const maxPathSize = 4095

var (
	// homePrefix matches ~, ~/ and ~alice/, but not the name of a file such as ~backup.
	homePrefix = regexp.MustCompile(`^~(?:$|([\w.-]*)/)`)
	// unexpandedVariable matches ${USER} anywhere, and $USER as a whole element of a path.
	unexpandedVariable = regexp.MustCompile(`\$\{\w+\}|(^|/)\$[A-Za-z_]\w*(/|$)`)
)

// Path parses the path of a local file or directory. It expands a leading ~, which no shell has done
// in a YAML file, a Dockerfile or --flag=~/path.
//
// A path with a control character or a variable such as $USER is refused unless it exists, because a
// program would otherwise create a directory of that name.
func Path(text string) (string, error) {
	if len(text) > maxPathSize {
		return "", fmt.Errorf("the path has %d bytes, but the limit is %d", len(text), maxPathSize)
	}
	path, err := expandHome(text)
	switch {
	case err != nil:
		return "", err
	case strings.ContainsFunc(text, unicode.IsControl) && !exists(path):
		return "", errors.New("the path has a control character, such as the line ending of a file from Windows")
	case unexpandedVariable.MatchString(text) && !exists(path):
		return "", errors.New("the path has a variable, which kvd does not expand; write its value instead")
	}
	return path, nil
}

func expandHome(text string) (string, error) {
	m := homePrefix.FindStringSubmatch(text)
	if m == nil {
		return text, nil
	}
	// Choosing the home could leave a node's data behind in the other directory.
	if exists(text) {
		return "", errors.New("the path exists with ~ as a name in the working directory; " +
			"start it with ./ to use that one, or write the home directory in full")
	}
	name := m[1]
	home, err := homeOf(name)
	if err != nil {
		return "", fmt.Errorf("expand ~%s: %w; write the path in full", name, err)
	}
	return home + strings.TrimPrefix(text, "~"+name), nil
}

// homeOf returns the home directory of the named user, or of the current user if the name is empty.
func homeOf(name string) (string, error) {
	if name == "" {
		return os.UserHomeDir()
	}
	u, err := user.Lookup(name)
	if err != nil {
		return "", err
	}
	return u.HomeDir, nil
}

func exists(path string) bool {
	_, err := os.Lstat(path)
	return err == nil
}
