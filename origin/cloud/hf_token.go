package cloud

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"gopkg.in/ini.v1"
)

// hubLogin is the remedy for a missing token. A login through the browser gives one that expires. Only
// huggingface_hub renews that token, because a renewal may invalidate the one that other programs hold.
const hubLogin = "create a lasting token at https://huggingface.co/settings/tokens " +
	"(hf auth login gives tokens that expire), and set it as HF_TOKEN, without HF_PROFILE, in the node's environment"

func resolveHub(query url.Values) (Settings, CredentialSource, error) {
	token := &hubToken{reloadable[string]{load: loadHubToken}}
	// The errors of a CredentialSource are not shown, so a mistake has to be reported here.
	if anonymous, err := boolParameter(query, "anonymous", false); err == nil && !anonymous {
		if _, err := loadHubToken(); err != nil {
			return Settings{}, nil, fmt.Errorf("load the Hugging Face token: %w", err)
		}
	}
	return Settings{Endpoint: cmp.Or(query.Get("endpoint"), os.Getenv("HF_ENDPOINT"))}, token, nil
}

// A hubToken is the CredentialSource of the Hub.
type hubToken struct{ reloadable[string] }

func (t *hubToken) Get(context.Context) (Credentials, error) {
	token, err := t.get()
	return Credentials{Token: token}, err
}

// loadHubToken looks where huggingface_hub does, and in the same order. It returns "" if there is no token.
// Its errors contain no secrets.
func loadHubToken() (string, error) {
	cacheHome := cmp.Or(os.Getenv("XDG_CACHE_HOME"), "~/.cache")
	hubHome := cmp.Or(os.Getenv("HF_HOME"), filepath.Join(cacheHome, "huggingface"))
	file := cmp.Or(os.Getenv("HF_TOKEN_PATH"), filepath.Join(hubHome, "token"))
	if profile := os.Getenv("HF_PROFILE"); profile != "" {
		return loadHubProfile(filepath.Join(filepath.Dir(file), "stored_tokens"), profile)
	}
	if os.Getenv("HF_OIDC_RESOURCE") != "" {
		return "", errors.New("HF_OIDC_RESOURCE asks for an exchange of tokens, which kvd does not support; " +
			"unset it, and set HF_TOKEN")
	}
	for _, variable := range []string{"HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"} {
		if token := os.Getenv(variable); strings.TrimSpace(token) != "" {
			return cleanHubToken(token, variable)
		}
	}
	text, err := readSettingsFile(file)
	// Public repositories need no token, and a service often inherits a HOME that belongs to another user.
	_, isUnreadable := errors.AsType[*fs.PathError](err)
	if errors.Is(err, fs.ErrNotExist) || (isUnreadable && os.Getenv("HF_TOKEN_PATH") == "") {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	return cleanHubToken(string(text), file)
}

// loadHubProfile returns the token of the account that HF_PROFILE selects. It never falls back on another.
func loadHubProfile(path, profile string) (string, error) {
	text, err := readSettingsFile(path)
	if err != nil {
		return "", fmt.Errorf("read the token of HF_PROFILE: %w", err)
	}
	file, err := ini.LoadSources(ini.LoadOptions{ChildSectionDelimiter: "\n"}, text) // a.b does not inherit from a
	if err != nil {
		return "", fmt.Errorf("%s is not an INI file; run hf auth login again", path) // the cause may quote a secret
	}
	token := file.Section("oauth-" + profile).Key("hf_token").Value()
	if token == "" {
		return "", fmt.Errorf("HF_PROFILE names the profile %.100q, which is not in %s; correct the variable or unset it",
			profile, path)
	}
	return cleanHubToken(token, path)
}

// cleanHubToken returns a token as a header can carry it. source is a variable or a file.
func cleanHubToken(token, source string) (string, error) {
	token = strings.TrimSpace(token)
	if !isPrintable(token) || strings.ContainsAny(token, ` "'`) {
		return "", fmt.Errorf("%s must hold only the token, without quotes, spaces or further lines", source)
	}
	return token, nil
}
