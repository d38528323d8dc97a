package cloud

import (
	"context"
	"encoding/base64"
	"fmt"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"
)

// longSecret has its punctuation so close together that no fragment lacks an escape.
const longSecret = "Zq7/Kx2+Wv9/Jm4+Pb6/Ry3+Tc8/Hn5+Gd1/Fs0="

func TestRedactFindsEachForm(t *testing.T) {
	r := newRedactor([]string{"", longSecret, secret})
	for name, echo := range map[string]string{
		"whole":              longSecret,
		"short":              secret,
		"inside a word":      "key=" + longSecret + ",",
		"beginning":          longSecret[:10] + "...",
		"end":                longSecret[28:],
		"wrapped":            strings.ReplaceAll(longSecret, "/", "/\n"),
		"upper case":         strings.ToUpper(longSecret),
		"in a URL":           url.QueryEscape(longSecret),
		"in a URL twice":     url.QueryEscape(url.QueryEscape(longSecret)),
		"in a malformed URL": "%zz" + url.QueryEscape(longSecret),
		"in HTML":            strings.NewReplacer("+", "&#43;", "/", "&#x2F;").Replace(longSecret),
		"in JSON":            strings.NewReplacer("+", `\u002b`, "/", `\/`).Replace(longSecret),
		"hexadecimal":        fmt.Sprintf("% X", longSecret),
		"Base64":             base64.StdEncoding.EncodeToString([]byte(longSecret)),
		"Base64 at offset 1": base64.URLEncoding.EncodeToString([]byte(":" + longSecret)),
		"Base64 at offset 2": base64.StdEncoding.EncodeToString([]byte("u:" + longSecret)),
	} {
		require.Equal(t, "token [redacted] is wrong", r.redact("token "+echo+" is wrong"), name)
	}
}

func TestRedactKeepsTheReason(t *testing.T) {
	const message = "SignatureDoesNotMatch: arn:aws:sts::123456789012:assumed-role/AWSReservedSSO_Admin_0a1b2c3d/ann " +
		"has no credentials for this host in eu-central-1, with an explicit deny in a VPC endpoint policy"
	req := httptest.NewRequest("GET", "/?X-Amz-SignedHeaders=host", nil)
	req.Header.Set("Authorization", "AWS4-HMAC-SHA256 Credential=AKIAQ7ZX/20260101/eu-central-1/s3/aws4_request, "+
		"SignedHeaders=host, Signature=5fe1c0ffee")
	r := reporter{}.redactor(req)
	require.Equal(t, message, r.redact(message))
	require.Equal(t, "[redacted] and [redacted]", r.redact("AKIAQ7ZX and 5fe1c0ffee"))
}

func TestTruncationCutsNoSecret(t *testing.T) {
	r := newRedactor([]string{longSecret})
	for padding := maxTextBytes - len(longSecret); padding <= maxTextBytes; padding++ {
		got := r.redact(strings.Repeat("-", padding) + " " + longSecret + " " + strings.Repeat("é", maxErrorBytes))
		require.NotContains(t, got, longSecret[:1])
		require.LessOrEqual(t, len(got), maxTextBytes+len("..."))
		require.True(t, utf8.ValidString(got))
	}
}

// rotatingCredentials returns whichever credentials the test has stored in it.
type rotatingCredentials struct{ Credentials }

func (r *rotatingCredentials) Get(context.Context) (Credentials, error) { return r.Credentials, nil }
func (*rotatingCredentials) Reload()                                    {}

func TestRedactKnowsSecretsOutsideTheRequest(t *testing.T) {
	var settings Settings
	settings.Proxy.HTTPSProxy = "user:" + secret + "@proxy:3128"
	source := &rotatingCredentials{}
	r := reporter{secrets: settings.secrets(), recent: &recentCredentials{CredentialSource: source}}
	for _, source.Token = range []string{longSecret, "renewed", "renewed", "renewed"} {
		_, err := r.recent.Get(t.Context())
		require.NoError(t, err)
	}
	require.Equal(t, "[redacted] and [redacted]", r.redactor(nil).redact(longSecret+" and "+secret))
}
