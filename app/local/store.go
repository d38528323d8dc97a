package local

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/objecturl"
	"github.com/kvd-io/kvd/storage/origin"
)

// A Store holds everything with which this process would reach the origin of a URL.
type Store struct {
	// Scheme is that of the canonical URL, and Query holds the URL's parameters.
	Scheme, Query string
	// Environment holds the provider's variables, as NAME=VALUE. It may contain secrets.
	Environment []string
	// Confined keeps a directory's symbolic links from leading out of it.
	Confined bool
	// Identity is a digest that is equal for two stores only if they reach the same objects with the same rights.
	Identity string
}

// A provider describes where the SDK of a scheme finds its endpoint and credentials.
type provider struct {
	// prefixes select the provider's variables. No variable belongs to two providers.
	prefixes []string
	// identifying select those that are part of the identity. The others differ between a user's jobs, like
	// AWS_BATCH_JOB_ID and HF_DATASETS_CACHE, without changing what they may read.
	identifying []string
	// paths are the variables that name files. They are made absolute, since the cache has another working directory.
	paths []string
	// files returns what identifies the credentials in files.
	files func(query url.Values) []string
}

var providers = map[string]provider{
	"s3": {
		prefixes: []string{"AWS_"},
		identifying: []string{
			"AWS_ACCESS_KEY", "AWS_SECRET_", "AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_ROLE_ARN",
			"AWS_WEB_IDENTITY_", "AWS_CONTAINER_", "AWS_EC2_METADATA_", "AWS_ENDPOINT_URL", "AWS_IGNORE_", "AWS_CA_BUNDLE",
		},
		paths: []string{"AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CA_BUNDLE"},
		files: awsProfile,
	},
	"gs": {
		prefixes:    []string{"GOOGLE_", "GCE_METADATA_", "STORAGE_EMULATOR_HOST"},
		identifying: []string{"GCE_METADATA_", "STORAGE_EMULATOR_HOST"},
		paths:       []string{"GOOGLE_APPLICATION_CREDENTIALS"},
		files: func(url.Values) []string {
			file := os.Getenv("GOOGLE_APPLICATION_CREDENTIALS")
			return []string{contents(cmp.Or(file, inHome(".config/gcloud/application_default_credentials.json")))}
		},
	},
	"az": {
		prefixes:    []string{"AZURE_", "IDENTITY_", "MSI_"},
		identifying: []string{"AZURE_", "IDENTITY_", "MSI_"},
		paths:       []string{"AZURE_CONFIG_DIR", "AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_FEDERATED_TOKEN_FILE"},
		files: func(url.Values) []string {
			dir := cmp.Or(os.Getenv("AZURE_CONFIG_DIR"), inHome(".azure"))
			return []string{contents(filepath.Join(dir, "azureProfile.json"))}
		},
	},
	"hf": {
		prefixes:    []string{"HF_TOKEN", "HF_ENDPOINT", "HUGGING_FACE_HUB_TOKEN"},
		identifying: []string{"HF_ENDPOINT"},
		files: func(url.Values) []string {
			token := cmp.Or(os.Getenv("HF_TOKEN"), os.Getenv("HUGGING_FACE_HUB_TOKEN"), contents(hubTokenFile()))
			return []string{strings.TrimSpace(token)}
		},
	},
}

// StoreOf returns the store that serves a URL in this process's environment.
func StoreOf(rawURL string) (Store, error) {
	u, err := objecturl.Parse(rawURL)
	if err != nil {
		return Store{}, fmt.Errorf("%w: %w", client.ErrInvalid, err)
	}
	scheme := u.Scheme
	if !slices.Contains(origin.Schemes, scheme) {
		return Store{}, fmt.Errorf("%w: %s:// is not supported; use one of %s://",
			client.ErrInvalid, scheme, strings.Join(origin.Schemes, "://, "))
	}
	query, _ := url.ParseQuery(u.Query) // Parse has checked it
	s := Store{Scheme: scheme, Query: query.Encode()}
	identity := []string{s.Scheme, s.Query}
	p := providers[scheme]
	for _, variable := range slices.Sorted(slices.Values(os.Environ())) {
		name, value, _ := strings.Cut(variable, "=")
		if value == "" || !hasAnyPrefix(name, p.prefixes) {
			continue
		}
		if slices.Contains(p.paths, name) {
			variable = name + "=" + absolute(value)
		}
		s.Environment = append(s.Environment, variable)
		if hasAnyPrefix(name, p.identifying) {
			identity = append(identity, variable)
		}
	}
	if scheme == "hf" { // the file's default depends on variables that are not the provider's alone
		s.Environment = append(s.Environment, "HF_TOKEN_PATH="+hubTokenFile())
	}
	if p.files != nil {
		identity = append(identity, p.files(query)...)
	}
	s.Identity = digest(identity)
	return s, nil
}

// confine returns a store that follows no link out of the directory at a URL. Such a store is not shared with
// other URLs, because a wider directory would confine less.
func (s Store) confine(rawURL string) Store {
	if s.Scheme == "file" {
		s.Confined = true
		s.Identity = digest([]string{s.Identity, LocationOf(rawURL).Path})
	}
	return s
}

// withoutQuery returns a valid URL without its parameters. It keeps a final slash, which tells a client that the URL
// is not meant to name an object.
func withoutQuery(rawURL string) string {
	u, _ := objecturl.Parse(rawURL)
	if u.Query == "" {
		return rawURL
	}
	return strings.TrimSuffix(rawURL, "?"+u.Query)
}

// withoutProviders returns an environment without the variables of any provider.
func withoutProviders(environment []string) []string {
	for _, p := range providers {
		environment = slices.DeleteFunc(environment, func(v string) bool { return hasAnyPrefix(v, p.prefixes) })
	}
	return environment
}

func hasAnyPrefix(s string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(s, prefix) })
}

func selectedProfile(query url.Values) string {
	return cmp.Or(query.Get("profile"), os.Getenv("AWS_PROFILE"), os.Getenv("AWS_DEFAULT_PROFILE"), "default")
}

// awsSettings returns the settings of a profile, or of another section such as "services NAME".
func awsSettings(section string) map[string]string {
	config := contents(cmp.Or(os.Getenv("AWS_CONFIG_FILE"), inHome(".aws/config")))
	credentials := contents(cmp.Or(os.Getenv("AWS_SHARED_CREDENTIALS_FILE"), inHome(".aws/credentials")))
	settings := sectionSettings(config, section)
	maps.Copy(settings, sectionSettings(credentials, section))
	return settings
}

// awsProfile identifies the selected profile, and those from which it assumes a role. Other profiles do not count,
// so adding one keeps the cache. Temporary keys count like any others, because nothing tells their renewal from
// a change of role.
func awsProfile(query url.Values) []string {
	identity := []string{s3Endpoint(query)}
	var seen []string
	for profile := selectedProfile(query); profile != "" && !slices.Contains(seen, profile); {
		seen = append(seen, profile)
		settings := awsSettings(profile)
		identity = append(identity, fmt.Sprintf("%q", settings))
		profile = settings["source_profile"]
	}
	return identity
}

// s3Endpoint returns the endpoint that the SDK chooses for a URL with these parameters, or "" for that of AWS.
func s3Endpoint(query url.Values) string {
	profile := awsSettings(selectedProfile(query))
	ignore := cmp.Or(os.Getenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"), profile["ignore_configured_endpoint_urls"])
	if strings.EqualFold(ignore, "true") {
		return query.Get("endpoint")
	}
	services := awsSettings("services " + profile["services"])
	return cmp.Or(query.Get("endpoint"), os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"),
		services["s3.endpoint_url"], profile["endpoint_url"])
}

// sectionSettings returns the settings of a section in the text of an AWS configuration or credentials file. Those
// that are indented under a setting without a value are named PARENT.NAME.
func sectionSettings(text, section string) map[string]string {
	settings := map[string]string{}
	selected := false
	parent := ""
	for line := range strings.Lines(text) {
		indented := line[0] == ' ' || line[0] == '\t'
		line = strings.TrimSpace(line)
		if header, isHeader := strings.CutPrefix(line, "["); isHeader {
			header, _, _ = strings.Cut(header, "]")
			selected = strings.Trim(strings.TrimPrefix(strings.TrimSpace(header), "profile "), ` "'`) == section
			parent = ""
			continue
		}
		i := strings.IndexAny(line, "=:")
		if i <= 0 || !selected || line[0] == '#' || line[0] == ';' {
			continue
		}
		name := strings.ToLower(strings.TrimSpace(line[:i]))
		value := strings.TrimSpace(line[i+1:])
		switch {
		case indented && parent != "":
			name = parent + "." + name
		case value == "":
			parent = name
		default:
			parent = ""
		}
		settings[name] = value
	}
	return settings
}

// hubTokenFile returns the file in which huggingface_hub keeps its token.
func hubTokenFile() string {
	cacheHome := cmp.Or(os.Getenv("XDG_CACHE_HOME"), "~/.cache")
	hubHome := cmp.Or(os.Getenv("HF_HOME"), filepath.Join(cacheHome, "huggingface"))
	file := cmp.Or(os.Getenv("HF_TOKEN_PATH"), filepath.Join(hubHome, "token"))
	if relative, ok := strings.CutPrefix(file, "~/"); ok {
		return inHome(relative)
	}
	return absolute(file)
}

func inHome(path string) string { return filepath.Join("/", os.Getenv("HOME"), path) }

func absolute(path string) string {
	abs, _ := filepath.Abs(path) // this fails only without a working directory, where the SDK finds no file either
	return cmp.Or(abs, path)
}

// contents returns the text of a file. One that cannot be read gives the SDK no credentials, like an empty one.
func contents(path string) string {
	data, _ := os.ReadFile(path)
	return string(data)
}
