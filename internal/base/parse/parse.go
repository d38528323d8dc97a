// Package parse reads the values that people type and the small files that they save. Each kind of
// value has one parser, so that it means the same in a flag, a variable, a YAML file and Python.
//
// A parser returns what the writer meant, or an error. It does not choose between two readings: the
// size 1,500M is refused, because it is 1.5 MB in some countries and 1.5 GB in others.
//
// Unless a function says otherwise, its errors omit the text. The caller adds that, and where it came from.
package parse

import (
	"errors"
	"fmt"
	"math"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
)

// Size parses a number of bytes, such as 4096, 64MiB or 1.5G. As in Kubernetes, G is a power of 1000
// and Gi is a power of 1024. The result fits in an int64.
func Size(text string) (uint64, error) {
	text = strings.TrimSpace(text)
	if strings.Contains(text, ",") {
		return 0, errors.New("expected a size without a comma, such as 1.5GiB or 1500MiB")
	}
	size, err := humanize.ParseBytes(text)
	if err != nil || fractionOfByte.MatchString(text) {
		return 0, errors.New("expected a size such as 64MiB, 1GB or 4096")
	}
	if size > math.MaxInt64 {
		return 0, errors.New("expected a size below 8EiB")
	}
	return size, nil
}

// fractionOfByte matches a size such as 1.5 or 4.096, whose writer forgot the unit or grouped the digits.
var fractionOfByte = regexp.MustCompile(`^\d*\.\d*[\s\pZ]*[bB]?$`)

// leadingDays matches the sign of a duration, its days, and the rest.
var leadingDays = regexp.MustCompile(`^([-+]?)([\d.]+)d(\d.*)?$`)

var errDuration = errors.New("expected a duration such as 500ms, 10s, 5m, 12h or 30d")

// Duration is like [time.ParseDuration], but also accepts days of 24 hours, as in 30d or 1d12h.
func Duration(text string) (time.Duration, error) {
	text = strings.TrimSpace(text)
	if m := leadingDays.FindStringSubmatch(text); m != nil {
		sign := m[1]
		days := m[2]
		rest := m[3]
		// The library adds up repeated units, and so also checks the sum for an overflow.
		text = sign + strings.Repeat(days+"h", 24) + rest
	}
	d, err := time.ParseDuration(text)
	if err != nil {
		return 0, errDuration
	}
	return d, nil
}

// Bool parses the words for true and false that Go, YAML and shell scripts use, in any case.
func Bool(text string) (bool, error) {
	switch strings.ToLower(strings.TrimSpace(text)) {
	case "1", "true", "t", "yes", "y", "on":
		return true, nil
	case "0", "false", "f", "no", "n", "off":
		return false, nil
	}
	return false, errors.New("expected true or false")
}

// Variable parses the text of the named environment variable. An empty variable counts as unset, and gives
// the zero value. The error names the variable and its text.
func Variable[T any](name, text string, parse func(string) (T, error)) (T, error) {
	var zero T
	if text == "" {
		return zero, nil
	}
	value, err := parse(text)
	if err != nil {
		return zero, fmt.Errorf("%s=%s: %w", name, Quote(text), err)
	}
	return value, nil
}

// Env is like [Variable] for the environment of this process.
func Env[T any](name string, parse func(string) (T, error)) (T, error) {
	return Variable(name, os.Getenv(name), parse)
}

// maxQuoted is the number of characters of a user's text that an error repeats.
const maxQuoted = 200

// Quote quotes text for an error message, and shortens it if it is very long.
func Quote(text string) string {
	if len(text) <= maxQuoted {
		return fmt.Sprintf("%q", text)
	}
	return fmt.Sprintf("%.*q... (%d bytes)", maxQuoted, text, len(text))
}
