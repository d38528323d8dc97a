package parse

import (
	"encoding/csv"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"unicode"
)

const (
	// MaxEntries limits the length of a list. It is four times the number of nodes that a cluster can have.
	MaxEntries = 4096
	// maxHostSize is the size of the longest DNS name, with its final dot.
	maxHostSize = 254
)

var (
	errNoEntry        = errors.New("the list has only separators")
	errMissingEntry   = errors.New("the list has no entry between two of its commas")
	errTooManyEntries = fmt.Errorf("the list has more than %d entries", MaxEntries)
)

var twoCommas = regexp.MustCompile(`,\s*,`)

// Words parses a list whose entries contain no spaces, such as hosts or devices. Any mix of commas and
// white space separates them, so the text may be the contents of a file with one entry on each line.
//
// The empty text is the empty list. A comma at either end is ignored, because a script's loop leaves one.
// Two commas in a row and a text of only separators are refused, because they come from a variable that was
// not set, as in "$FIRST,$SECOND,$THIRD".
func Words(text string) ([]string, error) {
	isSeparator := func(r rune) bool { return r == ',' || isSpace(r) }
	var words []string
	for word := range strings.FieldsFuncSeq(text, isSeparator) {
		if len(words) == MaxEntries {
			return nil, errTooManyEntries
		}
		words = append(words, word)
	}
	switch {
	case text != "" && len(words) == 0:
		return nil, errNoEntry
	case twoCommas.MatchString(text):
		return nil, errMissingEntry
	}
	return words, nil
}

// List is like [Words] for entries that may contain spaces, such as paths and URLs. Commas and line breaks
// separate them. As in CSV, an entry that contains a comma stands in double quotes.
func List(text string) ([]string, error) {
	reader := csv.NewReader(strings.NewReader(strings.ReplaceAll(strings.TrimFunc(text, isSpace), "\r", "\n")))
	reader.FieldsPerRecord = -1
	reader.TrimLeadingSpace = true
	lines, err := reader.ReadAll()
	if err != nil {
		return nil, fmt.Errorf("expected a list with commas between its entries: %w", err)
	}
	var entries []string
	for _, line := range lines {
		for i, field := range line {
			if entry := strings.TrimFunc(field, isSpace); entry != "" {
				entries = append(entries, entry)
			} else if i > 0 && i < len(line)-1 {
				return nil, errMissingEntry
			}
		}
	}
	switch {
	case len(entries) > MaxEntries:
		return nil, errTooManyEntries
	case text != "" && len(entries) == 0:
		return nil, errNoEntry
	}
	return entries, nil
}

// isSpace includes the byte-order mark, which a shell passes on with the contents of a file.
func isSpace(r rune) bool { return unicode.IsSpace(r) || r == byteOrderMark }

var (
	// hostName has no leading hyphen, which a program such as ssh would take for an option.
	hostName = regexp.MustCompile(`^\w[\w-]*(\.[\w-]+)*\.?$`)
	// onlyNumbers matches a mistyped IP address, or a port that has lost its host.
	onlyNumbers = regexp.MustCompile(`^[\d.]+$`)
)

// Address parses HOST or HOST:PORT, where HOST is a DNS name or an IP address. An IPv6 address needs
// brackets if a port follows. If the text has no port, the result has defaultPort. If defaultPort is 0,
// a port is required. Errors quote the text, because it is usually one entry of a list.
func Address(text string, defaultPort int) (host string, port int, err error) {
	invalid := func(cause string) (string, int, error) {
		return "", 0, fmt.Errorf("%s %s", Quote(text), cause)
	}
	if strings.Contains(text, "://") {
		return invalid("is a URL; write only HOST:PORT")
	}
	host, portText, err := net.SplitHostPort(text)
	hasPort := err == nil
	if !hasPort {
		host = text
		if strings.HasPrefix(text, "[") && strings.HasSuffix(text, "]") {
			host = text[1 : len(text)-1]
		}
	}
	if !isHost(host) {
		return invalid("is not a host name or an IP address")
	}
	if !hasPort {
		if defaultPort == 0 {
			return invalid("has no port")
		}
		return host, defaultPort, nil
	}
	number, err := strconv.ParseUint(portText, 10, 16)
	if err != nil || number == 0 {
		return invalid("has no port between 1 and 65535")
	}
	return host, int(number), nil
}

func isHost(text string) bool {
	if len(text) > maxHostSize {
		return false
	}
	if ip, err := netip.ParseAddr(text); err == nil {
		return ip.Zone() == "" || hostName.MatchString(ip.Zone()) // the library accepts any text as a zone
	}
	return hostName.MatchString(text) && !onlyNumbers.MatchString(text)
}
