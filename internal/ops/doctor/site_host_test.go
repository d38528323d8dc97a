package doctor

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseSiteHost(t *testing.T) {
	for text, want := range map[string]SiteHost{
		"gpu-1.example.com":    {Name: "gpu-1.example.com", Port: defaultPort},
		"ubuntu@10.0.0.1:7460": {User: "ubuntu", Name: "10.0.0.1", Port: 7460},
		"me@corp@a":            {User: "me@corp", Name: "a", Port: defaultPort},
		"fd00::1":              {Name: "fd00::1", Port: defaultPort},
		"[fd00::1]":            {Name: "fd00::1", Port: defaultPort},
		"me@[fd00::1]:65533":   {User: "me", Name: "fd00::1", Port: maxPort},
	} {
		got, err := ParseSiteHost(text)
		require.NoError(t, err, text)
		require.Equal(t, want, got)
	}
	for _, text := range []string{
		"", "-oProxyCommand=id", "-v@a", "me@-v", "[-v]:7450", "@a", "me@", ":7450", "a:", "a:x", "a:0", "a:65534",
		"a b", "a\n", "a;id", "ssh://a", "a:1:2",
	} {
		_, err := ParseSiteHost(text)
		require.Error(t, err, "%q", text)
	}
}
