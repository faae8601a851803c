// Refuses drivers that are older than the tested ones. go.mod cannot, since it requires no driver.

package lockd

import (
	"cmp"
	"fmt"
	"reflect"
	"runtime/debug"
	"slices"
	"sync"
)

const (
	pqModule    = "github.com/lib/pq"
	mysqlModule = "github.com/go-sql-driver/mysql"
)

// lowestVersions omits pgx, which is supported from 5.0.0, and go-redis, whose older versions do
// not compile with [FencedRedis].
var lowestVersions = map[string]string{
	pqModule:    "v1.10.0",
	mysqlModule: "v1.5.0",
}

var outdatedModules = sync.OnceValue(func() map[string]error {
	outdated := map[string]error{}
	build, _ := debug.ReadBuildInfo()
	for _, module := range cmp.Or(build, new(debug.BuildInfo)).Deps {
		module = cmp.Or(module.Replace, module)
		lowest, ok := lowestVersions[module.Path]
		if ok && slices.Compare(versionNumbers(module.Version), versionNumbers(lowest)) < 0 {
			const text = "%s %s is older than %s, the lowest supported version: run `go get %[1]s@latest`"
			outdated[module.Path] = errorf(ErrInvalid, text, module.Path, module.Version, lowest)
		}
	}
	return outdated
})

// checkVersion takes a driver or its connection. It accepts a wrapper, which hides the module.
func checkVersion(driver any) error { return outdatedModules()[packageOf(driver)] }

func versionNumbers(version string) []int {
	numbers := make([]int, 3)
	fmt.Sscanf(version, "v%d.%d.%d", &numbers[0], &numbers[1], &numbers[2])
	return numbers
}

// packageOf returns the path of the package that defines a value's type.
func packageOf(value any) string {
	if target := reflect.Indirect(reflect.ValueOf(value)); target.IsValid() {
		return target.Type().PkgPath()
	}
	return ""
}
