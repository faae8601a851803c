/* Prints libpq's reading of each argument on one line: name=value pairs that each end with a tab,
 * or "refused". */

#include <stdio.h>

/* As documented for libpq-fe.h, which only the package for developers has. */
typedef struct {
    char *keyword, *envvar, *compiled, *val, *label, *dispchar;
    int dispsize;
} PQconninfoOption;

PQconninfoOption *PQconninfoParse(const char *conninfo, char **errmsg);
void PQconninfoFree(PQconninfoOption *options);

int main(int count, char **arguments) {
    for (int at = 1; at < count; at++) {
        PQconninfoOption *options = PQconninfoParse(arguments[at], NULL);
        for (PQconninfoOption *option = options; option && option->keyword; option++) {
            if (option->val && *option->val) {
                printf("%s=%s\t", option->keyword, option->val);
            }
        }
        puts(options ? "" : "refused");
        PQconninfoFree(options);
    }
    return 0;
}
