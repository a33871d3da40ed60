/* The hash of Lua's long strings. It reads every byte, 32 at a time, because Lua hashes each value
 * that a script reads or concatenates. build.rs puts this file in front of Lua's preprocessed
 * lstring.c, so it cannot include headers. */

typedef unsigned long long hash_word;

static hash_word hash_mix(hash_word state, hash_word input) {
    state = (state ^ input) * 0x9e3779b97f4a7c15ULL; /* 2^64 divided by the golden ratio */
    return state ^ (state >> 29);
}

static void hash_block(hash_word lanes[4], const char *block) {
    for (int lane = 0; lane < 4; lane++) {
        hash_word input;
        __builtin_memcpy(&input, block + 8 * lane, 8);
        lanes[lane] = hash_mix(lanes[lane], input);
    }
}

/* `len` must be at least 32. */
static unsigned int hash_long_string(const char *text, __SIZE_TYPE__ len) {
    hash_word lanes[4] = {1, 2, 3, 4};
    const char *last = text + len - 32;
    for (; text < last; text += 32)
        hash_block(lanes, text);
    hash_block(lanes, last);

    hash_word hash = len;
    for (int lane = 0; lane < 4; lane++)
        hash = hash_mix(hash_mix(hash, lanes[lane]), 0);
    return (unsigned int)hash;
}
