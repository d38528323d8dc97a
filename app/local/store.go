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

// A Store holds everything with which a process would reach the origin of a URL. It contains secrets.
type Store struct {
	// Scheme is that of the canonical URL, and Query holds the URL's parameters.
	Scheme, Query string
	// Environment holds the provider's variables, as NAME=VALUE.
	Environment []string
	// Files holds the files in which the provider's SDK looks for credentials.
	Files []File
	// Confined keeps a directory's symbolic links from leading out of it.
	Confined bool
	// Identity is a digest that is equal for two stores only if they reach the same objects with the same rights.
	Identity string
}

// A File is a file with credentials, as it was at one time.
type File struct {
	// Variable makes the SDK read another file in this one's place. It is empty if there is no such variable.
	Variable string
	Path     string
	Text     []byte // empty if the file cannot be read, which gives the SDK no credentials either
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
	// files returns this process's files with credentials, without their text.
	files func() []File
	// identify returns what identifies the credentials in a store's files. The default is their whole text.
	identify func(Store) []string
}

var providers = map[string]provider{
	"s3": {
		prefixes: []string{"AWS_"},
		identifying: []string{
			"AWS_ACCESS_KEY", "AWS_SECRET_", "AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_ROLE_ARN",
			"AWS_WEB_IDENTITY_", "AWS_CONTAINER_", "AWS_EC2_METADATA_", "AWS_ENDPOINT_URL", "AWS_IGNORE_", "AWS_CA_BUNDLE",
		},
		paths: []string{"AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CA_BUNDLE"},
		files: func() []File {
			return []File{fileIn("AWS_CONFIG_FILE", ".aws/config"), fileIn("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")}
		},
		identify: Store.awsProfile,
	},
	"gs": {
		prefixes:    []string{"GOOGLE_", "GCE_METADATA_", "STORAGE_EMULATOR_HOST"},
		identifying: []string{"GCE_METADATA_", "STORAGE_EMULATOR_HOST"},
		files: func() []File {
			file := fileIn("GOOGLE_APPLICATION_CREDENTIALS", ".config/gcloud/application_default_credentials.json")
			if _, err := os.Stat(file.Path); err != nil && os.Getenv(file.Variable) == "" {
				file.Variable = "" // with the variable, the SDK would not go on to the metadata server
			}
			return []File{file}
		},
	},
	"az": {
		prefixes:    []string{"AZURE_", "IDENTITY_", "MSI_"},
		identifying: []string{"AZURE_", "IDENTITY_", "MSI_"},
		paths:       []string{"AZURE_CONFIG_DIR", "AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_FEDERATED_TOKEN_FILE"},
		files: func() []File {
			return []File{{Path: filepath.Join(fileIn("AZURE_CONFIG_DIR", ".azure").Path, "azureProfile.json")}}
		},
	},
	"hf": {
		prefixes:    []string{"HF_TOKEN", "HF_ENDPOINT", "HUGGING_FACE_HUB_TOKEN"},
		identifying: []string{"HF_ENDPOINT"},
		files:       func() []File { return []File{{Variable: "HF_TOKEN_PATH", Path: hubTokenFile()}} },
		identify: func(s Store) []string {
			token := cmp.Or(s.getenv("HF_TOKEN"), s.getenv("HUGGING_FACE_HUB_TOKEN"), string(s.Files[0].Text))
			return []string{strings.TrimSpace(token)}
		},
	},
}

// fileIn returns the file that a variable names, or else the one at a path in the home.
func fileIn(variable, fallback string) File {
	return File{Variable: variable, Path: absolute(cmp.Or(os.Getenv(variable), inHome(fallback)))}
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
	}
	if p.files != nil {
		s.Files = p.files()
	}
	return s.Reread(), nil
}

// Reread returns the store with the current text of its files, and the identity that follows from that. The store
// must not be confined.
func (s Store) Reread() Store {
	s.Files = slices.Clone(s.Files)
	for i := range s.Files {
		s.Files[i].Text, _ = os.ReadFile(s.Files[i].Path)
	}
	p := providers[s.Scheme]
	identity := []string{s.Scheme, s.Query}
	for _, variable := range s.Environment {
		if hasAnyPrefix(variable, p.identifying) {
			identity = append(identity, variable)
		}
	}
	if p.identify != nil {
		identity = append(identity, p.identify(s)...)
	} else {
		for _, file := range s.Files {
			identity = append(identity, string(file.Text))
		}
	}
	s.Identity = digest(identity)
	return s
}

func (s Store) getenv(name string) string {
	for _, variable := range s.Environment {
		if value, ok := strings.CutPrefix(variable, name+"="); ok {
			return value
		}
	}
	return ""
}

func (s Store) parameter(name string) string {
	query, _ := url.ParseQuery(s.Query) // StoreOf has encoded it
	return query.Get(name)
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

func (s Store) selectedProfile() string {
	return cmp.Or(s.parameter("profile"), s.getenv("AWS_PROFILE"), s.getenv("AWS_DEFAULT_PROFILE"), "default")
}

// awsSettings returns the settings of a profile, or of another section such as "services NAME".
func (s Store) awsSettings(section string) map[string]string {
	settings := map[string]string{}
	for _, file := range s.Files {
		maps.Copy(settings, sectionSettings(string(file.Text), section))
	}
	return settings
}

// awsProfile identifies the selected profile, and those from which it assumes a role. Other profiles do not count,
// so adding one keeps the cache. Temporary keys count like any others, because nothing tells their renewal from
// a change of role.
func (s Store) awsProfile() []string {
	identity := []string{s.s3Endpoint()}
	var seen []string
	for profile := s.selectedProfile(); profile != "" && !slices.Contains(seen, profile); {
		seen = append(seen, profile)
		settings := s.awsSettings(profile)
		identity = append(identity, fmt.Sprintf("%q", settings))
		profile = settings["source_profile"]
	}
	return identity
}

// s3Endpoint returns the endpoint that the SDK chooses, or "" for that of AWS.
func (s Store) s3Endpoint() string {
	profile := s.awsSettings(s.selectedProfile())
	ignore := cmp.Or(s.getenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"), profile["ignore_configured_endpoint_urls"])
	if strings.EqualFold(ignore, "true") {
		return s.parameter("endpoint")
	}
	services := s.awsSettings("services " + profile["services"])
	return cmp.Or(s.parameter("endpoint"), s.getenv("AWS_ENDPOINT_URL_S3"), s.getenv("AWS_ENDPOINT_URL"),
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
