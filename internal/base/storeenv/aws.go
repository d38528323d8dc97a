package storeenv

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"regexp"
	"strings"

	"gopkg.in/ini.v1"

	"github.com/kvd-io/kvd/internal/base/parse"
)

// AWS's SDK for Go skips whatever it does not understand in a file, including some spellings that boto3
// and the AWS CLI accept. A profile whose endpoint_url is skipped sends its requests to Amazon. The SDK
// takes only the paths of files, so such a file cannot be corrected on its way there, and is refused.

// An AWSProfile is a profile of the AWS CLI, with the files from which it was read.
type AWSProfile struct {
	// Name is empty if none was chosen, so that the default profile applies if it exists.
	Name string
	// ConfigFile and CredentialsFile are paths of regular files, or empty.
	ConfigFile, CredentialsFile string
	// Endpoint is the URL of S3 that the variables or the profile name, or empty.
	Endpoint string
	// AddressingStyle is the setting s3.addressing_style, which the SDK for Go does not read.
	AddressingStyle string
	// CABundle is the path of the certificates that the variables or the profile name, or empty.
	CABundle string

	endpointSource string
}

// AWSProfile reads the profile with a name, or the one that the environment chooses if the name is empty.
// Its errors name the file or the variable at fault, and quote no settings, which may be secrets.
func (e Env) AWSProfile(name string) (AWSProfile, error) {
	p := AWSProfile{Name: cmp.Or(name, e("AWS_PROFILE"), e("AWS_DEFAULT_PROFILE"))}
	name = cmp.Or(p.Name, "default")
	config, err := e.readAWSFile("AWS_CONFIG_FILE", "~/.aws/config")
	if err != nil {
		return p, err
	}
	credentials, err := e.readAWSFile("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")
	if err != nil {
		return p, err
	}
	p.ConfigFile = config.path
	p.CredentialsFile = credentials.path

	section := config.profile(name)
	overrides := credentials.Section(name)
	setting := func(key string) string { return cmp.Or(overrides.Key(key).Value(), section.Key(key).Value()) }
	if err := config.checkNames(name, setting("services"), credentials); err != nil {
		return p, err
	}
	p.AddressingStyle = cmp.Or(s3Setting(overrides, "addressing_style"), s3Setting(section, "addressing_style"))
	p.CABundle = cmp.Or(e("AWS_CA_BUNDLE"), setting("ca_bundle"))

	ignore := cmp.Or(e("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"), setting("ignore_configured_endpoint_urls"))
	if strings.EqualFold(ignore, "true") {
		return p, nil
	}
	// See https://docs.aws.amazon.com/sdkref/latest/guide/feature-ss-endpoints.html.
	for _, candidate := range []struct{ source, endpoint string }{
		{"AWS_ENDPOINT_URL_S3", e("AWS_ENDPOINT_URL_S3")},
		{"AWS_ENDPOINT_URL", e("AWS_ENDPOINT_URL")},
		{"endpoint_url in " + config.path, s3Setting(config.Section("services "+setting("services")), "endpoint_url")},
		{"endpoint_url in " + credentials.path, overrides.Key("endpoint_url").Value()},
		{"endpoint_url in " + config.path, section.Key("endpoint_url").Value()},
	} {
		if candidate.endpoint != "" {
			p.Endpoint = candidate.endpoint
			p.endpointSource = candidate.source
			break
		}
	}
	return p, nil
}

// CheckEndpoint returns an error unless requests can be sent to the profile's endpoint.
func (p AWSProfile) CheckEndpoint() error {
	u, err := url.Parse(p.Endpoint)
	if p.Endpoint != "" && (err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "") {
		return fmt.Errorf("%s must be a URL that starts with http:// or https://, without quotes or spaces",
			p.endpointSource)
	}
	return nil
}

// s3Setting returns a setting that is indented below "s3 =".
func s3Setting(section *ini.Section, name string) (value string) {
	for _, line := range section.Key("s3").NestedValues() {
		if key, text, _ := strings.Cut(line, "="); strings.TrimSpace(key) == name {
			value = strings.Trim(strings.TrimSpace(text), `"'`)
		}
	}
	return value
}

// An awsFile is the AWS CLI's file of settings or of credentials.
type awsFile struct {
	*ini.File
	path string // empty if there is no such file
}

// awsLine matches the lines that boto3 and the SDK for Go read alike: a comment, the name of a section, or
// a line that begins with a printable ASCII character. An empty line matches too.
var awsLine = regexp.MustCompile(`^[ \t]*([#;][^\r]*|\[[^\]\r]+\][ \t]*([#;][^\r]*)?|[!-Z\\-~][^\r]*)?\r*\n?$`)

var indentedSection = regexp.MustCompile(`(?m)^[ \t]+\[`)

// readAWSFile reads the file that a variable names. As in boto3, a missing file counts as empty, and so
// does something like /dev/null.
func (e Env) readAWSFile(variable, defaultPath string) (awsFile, error) {
	path := e.ExpandPath(cmp.Or(e(variable), defaultPath))
	if strings.Trim(path, "\"' \t\r\n") != path {
		return awsFile{}, fmt.Errorf("%s has quotes or white space around its path; remove them", variable)
	}
	info, err := os.Stat(path)
	var text []byte
	if err == nil && info.Mode().IsRegular() {
		text, err = parse.ReadFile(path)
	}
	_, isUnreadable := errors.AsType[*fs.PathError](err)
	// A service often inherits a HOME that belongs to another user.
	if isUnreadable && (e(variable) == "" || !errors.Is(err, fs.ErrPermission)) {
		err = nil
	}
	if err != nil || len(text) == 0 {
		return awsFile{File: ini.Empty()}, err
	}
	if err := checkAWSLines(path, string(text)); err != nil {
		return awsFile{}, err
	}
	file, err := ini.LoadSources(ini.LoadOptions{
		AllowNestedValues:        true,
		IgnoreContinuation:       true,
		InsensitiveKeys:          true,
		SkipUnrecognizableLines:  true,
		SpaceBeforeInlineComment: true,
		ChildSectionDelimiter:    "\n", // so that the profile a.b does not inherit from a
	}, indentedSection.ReplaceAll(text, []byte("["))) // which would count as a nested setting
	if err != nil {
		return awsFile{}, fmt.Errorf("%s is not an INI file; correct it", path) // the cause may quote a secret
	}
	if len(file.Section(ini.DefaultSection).Keys()) > 0 {
		return awsFile{}, fmt.Errorf("%s has settings outside of a profile; put them under [default], in lower case", path)
	}
	return awsFile{file, path}, nil
}

func checkAWSLines(path, text string) error {
	if strings.ContainsAny(text, "\x00\uFEFF") {
		return fmt.Errorf("%s has a byte-order mark or is in UTF-16; save it as UTF-8 without a byte-order mark", path)
	}
	number := 0
	parentIndent := 0 // of the latest line such as "s3 =", until a line is not nested in it
	for line := range strings.Lines(text) {
		number++
		if !awsLine.MatchString(line) {
			return fmt.Errorf("line %d of %s is not a section, a setting or a comment; check its brackets, and that "+
				"it is indented with ordinary spaces and ends with a line feed", number, path)
		}
		content := strings.TrimSpace(line)
		indent := len(line) - len(strings.TrimLeft(line, " \t"))
		switch {
		case content == "", content[0] == '#', content[0] == ';':
		case content[0] != '[' && indent > 0 && indent <= parentIndent: // the SDK would nest it nevertheless
			return fmt.Errorf("line %d of %s is indented, but belongs to the profile; remove its indentation", number, path)
		case indent == 0 || content[0] == '[':
			parentIndent = 0
		case strings.HasSuffix(content, "=") && strings.Count(content, "=") == 1 && parentIndent == 0:
			parentIndent = indent
		}
	}
	return nil
}

// profile returns the section of a profile in the file of settings.
func (f awsFile) profile(name string) *ini.Section {
	if name == "default" && !f.HasSection("profile default") {
		return f.Section(name)
	}
	return f.Section("profile " + name)
}

// checkNames returns an error if a section that a profile uses has another name for boto3 than for the SDK
// for Go. Other sections do not matter, so that one odd profile does not disable the others.
func (f awsFile) checkNames(profile, services string, credentials awsFile) error {
	used := map[string]bool{"services " + services: true}
	for profile != "" && !used["profile "+profile] {
		used["profile "+profile] = true
		section := f.profile(profile)
		used["sso-session "+section.Key("sso_session").Value()] = true
		profile = cmp.Or(credentials.Section(profile).Key("source_profile").Value(), section.Key("source_profile").Value())
	}
	used["default"] = used["profile default"]
	hasLongDefault := false
	for _, section := range f.Sections() {
		name := section.Name()
		plain := strings.Join(strings.Fields(strings.NewReplacer(`"`, "", "'", "").Replace(name)), " ")
		switch {
		case len(section.Keys()) == 0:
		case used[plain] && name != plain:
			return fmt.Errorf("%s has the section [%s]; write its name without quotes or extra spaces", f.path, name)
		case name == "profile default":
			hasLongDefault = true
		case name == "default" && hasLongDefault && used[name]:
			return fmt.Errorf("%s has both [profile default] and [default]; merge them", f.path)
		}
	}
	return nil
}
