package cloud

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"html"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
)

const (
	// maxTextBytes limits redacted text. AWS gives the reason for a denial after about 300 bytes.
	maxTextBytes = 512
	// fragmentLength is how many consecutive letters and digits of a secret a redactor looks for.
	// Fewer would match ordinary words by chance.
	fragmentLength = 8
	// minSecretLength is the length below which a secret cannot be told from a part of a word.
	minSecretLength = 4

	redacted = "[redacted]"
)

// A redactor removes secrets from text that a service has sent.
//
// A service may echo a secret truncated, wrapped, escaped, in Base64 or in hexadecimal. The redactor
// therefore looks for fragments of each form, and ignores case and all but letters and digits. It
// cannot stop a service that invents an encoding, but that could as well serve the secret as an object.
type redactor struct {
	forms []string // normalized
}

func newRedactor(secrets []string) redactor {
	var r redactor
	for _, secret := range secrets {
		if len(secret) < minSecretLength {
			continue
		}
		forms := []string{secret, unescape(secret), hex.EncodeToString([]byte(secret))}
		// Base64 encodes groups of three bytes, and the secret may begin anywhere in one.
		for skipped := range 3 {
			rest := secret[skipped:]
			groups := rest[:len(rest)/3*3]
			forms = append(forms, base64.StdEncoding.EncodeToString([]byte(groups)))
		}
		for _, form := range forms {
			if form = normalizeText(form); len(form) >= minSecretLength {
				r.forms = append(r.forms, form)
			}
		}
	}
	r.forms = slices.Compact(r.forms)
	return r
}

// redact returns text unescaped, on one line and truncated, without the words that overlap a secret.
func (r redactor) redact(text string) string {
	// The first truncation limits the work. It leaves enough to find a secret that the second one cuts.
	words := strings.Fields(unescape(truncate(text, 4*maxTextBytes)))
	normalized := make([]string, len(words))
	for i, word := range words {
		normalized[i] = normalizeText(word)
	}
	isSecret := r.find(strings.Join(normalized, ""))
	for i, word := range normalized {
		if slices.Contains(isSecret[:len(word)], true) {
			words[i] = redacted
		}
		isSecret = isSecret[len(word):]
	}
	words = slices.CompactFunc(words, func(a, b string) bool { return a == redacted && b == redacted })
	return truncate(strings.Join(words, " "), maxTextBytes)
}

// find reports for each byte of normalized text whether it is in a fragment of a secret.
func (r redactor) find(text string) []bool {
	isSecret := make([]bool, len(text))
	for _, form := range r.forms {
		n := min(fragmentLength, len(form))
		for start := 0; start+n <= len(text); start++ {
			if !strings.Contains(form, text[start:start+n]) {
				continue
			}
			for i := range n {
				isSecret[start+i] = true
			}
		}
	}
	return isSecret
}

// normalizeText returns the ASCII letters and digits of s, in lower case.
func normalizeText(s string) string {
	return strings.Map(func(c rune) rune {
		if ('a' <= c && c <= 'z') || ('0' <= c && c <= '9') {
			return c
		}
		return -1
	}, strings.ToLower(s))
}

// hexEscape matches an escaped byte in a URL, in JSON or in a Go string.
var hexEscape = regexp.MustCompile(`(%|\\u00|\\x)[[:xdigit:]]{2}`)

// unescape decodes hexadecimal escapes and HTML entities, also nested ones. It keeps malformed ones.
func unescape(s string) string {
	const maxNesting = 3
	for range maxNesting {
		s = hexEscape.ReplaceAllStringFunc(html.UnescapeString(s), func(escape string) string {
			b, _ := strconv.ParseUint(escape[len(escape)-2:], 16, 8) // The pattern has checked the digits.
			return string([]byte{byte(b)})
		})
	}
	return s
}

// truncate returns valid UTF-8 with at most n bytes of s, and an ellipsis if s has more.
func truncate(s string, n int) string {
	if len(s) > n {
		s = s[:n] + "..."
	}
	return strings.ToValidUTF8(s, "")
}

var (
	// secretName matches the headers and query parameters whose whole value is a secret.
	secretName = regexp.MustCompile(`(?i)^(sig|policy|token|.*signature|.*(security|session)-token)$`)
	// authorizationSecret captures the secrets in an Authorization header. The rest of it has words
	// that errors need, such as "Signature" and the region.
	authorizationSecret = regexp.MustCompile(`Credential=([^/]+)|(?:Signature=|Bearer |SharedKey \w+:)(\S+)`)
)

// requestSecrets returns the keys, tokens and signatures in a request, which may be nil.
func requestSecrets(req *http.Request) (secrets []string) {
	if req == nil {
		return nil
	}
	for _, match := range authorizationSecret.FindAllStringSubmatch(req.Header.Get("Authorization"), -1) {
		secrets = append(secrets, match[1:]...)
	}
	for _, fields := range []map[string][]string{req.Header, req.URL.Query()} {
		for name, values := range fields {
			if secretName.MatchString(name) {
				secrets = append(secrets, values...)
			}
		}
	}
	return secrets
}

// secrets returns those secrets in s that requestSecrets does not find.
func (s Settings) secrets() []string {
	secrets := []string{s.Azure.Key}
	for _, address := range []string{s.Endpoint, s.Proxy.HTTPProxy, s.Proxy.HTTPSProxy} {
		if !strings.Contains(address, "://") {
			address = "http://" + address // The scheme of a proxy is optional.
		}
		if u, err := url.Parse(address); err == nil {
			password, _ := u.User.Password()
			secrets = append(secrets, password)
		}
	}
	return secrets
}

// recentCredentials is a CredentialSource that remembers its latest results. A service knows more than
// a request contains: the secret key, and earlier tokens that may still be valid.
type recentCredentials struct {
	CredentialSource

	mu     sync.Mutex
	latest [3]Credentials // newest first
}

func (r *recentCredentials) Get(ctx context.Context) (Credentials, error) {
	credentials, err := r.CredentialSource.Get(ctx)
	if err != nil {
		return Credentials{}, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Contains(r.latest[:], credentials) {
		copy(r.latest[1:], r.latest[:])
		r.latest[0] = credentials
	}
	return credentials, nil
}

func (r *recentCredentials) secrets() (secrets []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.latest {
		secrets = append(secrets, c.ID, c.Secret, c.Token)
	}
	return secrets
}
