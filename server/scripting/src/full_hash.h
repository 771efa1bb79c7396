/*
 * Makes Lua hash every byte of a string, as the Lua in Redis does.
 *
 * Lua interns all strings, and its hash samples only about 32 bytes of a long one. Values that
 * differ in a few bytes, such as jobs with different IDs, then share one bucket, and reading them
 * takes quadratic time.
 *
 * `lua.h` includes this file. In `lstring.c`, the name `step` occurs three times: where the
 * distance between the sampled bytes is computed, and twice in the loop that uses it. The macros
 * below turn those two uses into 1. Any further occurrence is a compile error.
 */

#ifdef lstring_c
#define step STEP_NUMBERED(__COUNTER__)
#define STEP_NUMBERED(number) STEP_PASTED(number)
#define STEP_PASTED(number) STEP_##number
#define STEP_0 unused_step
#define STEP_1 1
#define STEP_2 1
#endif
