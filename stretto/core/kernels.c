/* Inner loops for float32, each of which reads and writes memory once. stretto/core/kernels.py loads them.
 *
 * Each has a version in PyTorch that gives the same bits. So every operation is rounded where PyTorch rounds it:
 * compile with -ffp-contract=off. The loops are plain C, which the compiler turns into vector instructions.
 */

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#if defined(__x86_64__)
#include <immintrin.h>
#define VECTORIZED __attribute__((target("avx2,fma")))
int is_supported(void) { return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma"); }
#elif defined(__aarch64__)
#define VECTORIZED
int is_supported(void) { return 1; }
#else
#error "there are kernels for x86-64 and for 64-bit ARM"
#endif

#define INLINE VECTORIZED static inline __attribute__((always_inline))
#define INFINITE 0x7f800000 /* the bits of infinity; those of NaN are larger */
#define STREAMED_FLOATS (1 << 20) /* those of a full bucket */
#define BLOCK_WORDS 128
#define WORDS_AHEAD 1024
#define MIN_SCALE 0x1p-100f

INLINE int64_t smaller(int64_t a, int64_t b) { return a < b ? a : b; }

/* Magnitudes have the order of their bits. */
INLINE int32_t larger_magnitude(int32_t largest, float x) {
    int32_t bits;
    memcpy(&bits, &x, sizeof bits);
    bits &= 0x7fffffff;
    return bits > largest ? bits : largest;
}

/* out = a - b. Returns whether all of it is finite. */
VECTORIZED int subtract(float *restrict out, const float *restrict a, const float *restrict b, int64_t n) {
    int32_t largest = 0;
    for (int64_t i = 0; i < n; i++) largest = larger_magnitude(largest, out[i] = a[i] - b[i]);
    return largest < INFINITE;
}

INLINE int step(const float *restrict mean, float *restrict velocity, float *restrict shared, float *restrict weights,
                int64_t n, float lr, float momentum, int has_velocity, int has_weights) {
    int32_t largest = 0;
    for (int64_t i = 0; i < n; i++) {
        float change = mean[i];
        largest = larger_magnitude(largest, change);
        if (has_velocity) {
            velocity[i] = velocity[i] * momentum + change;
            change += velocity[i] * momentum;
        }
        shared[i] -= change * lr;
        if (has_weights) weights[i] = shared[i];
    }
    return largest < INFINITE;
}

/* One step of Nesterov momentum on `shared`, which is copied to `weights`. `velocity` and `weights` may be null.
 * Returns whether all of `mean` is finite. */
VECTORIZED int outer_step(const float *mean, float *velocity, float *shared, float *weights, int64_t n, float lr,
                          float momentum) {
    if (velocity && weights) return step(mean, velocity, shared, weights, n, lr, momentum, 1, 1);
    if (velocity) return step(mean, velocity, shared, weights, n, lr, momentum, 1, 0);
    if (weights) return step(mean, velocity, shared, weights, n, lr, momentum, 0, 1);
    return step(mean, velocity, shared, weights, n, lr, momentum, 0, 0);
}

/* after = mean + momentum * velocity, and out = mean + gain * after. */
VECTORIZED void add_momentum(float *restrict out, float *restrict after, const float *restrict mean,
                             const float *restrict velocity, int64_t n, float momentum, float gain) {
    for (int64_t i = 0; i < n; i++) {
        after[i] = velocity[i] * momentum + mean[i];
        out[i] = after[i] * gain + mean[i];
    }
}

/* Copies n elements of x that are `stride` apart. The processor does not load that far ahead by itself. */
VECTORIZED void every_nth(float *restrict out, const float *restrict x, int64_t n, int64_t stride) {
    for (int64_t i = 0; i < n; i++) {
        __builtin_prefetch(x + smaller(i + 64, n - 1) * stride, 0, 2);
        out[i] = x[i * stride];
    }
}

/* The dot products a a, a b and b b, each added up in the order of the elements. */
VECTORIZED void dot_products(double *totals, const float *a, const float *b, int64_t n) {
    double aa = -0.0, ab = -0.0, bb = -0.0; /* (-0.0 + x is x for every x) */
    for (int64_t i = 0; i < n; i++) aa += (double)a[i] * a[i], ab += (double)a[i] * b[i], bb += (double)b[i] * b[i];
    totals[0] = aa, totals[1] = ab, totals[2] = bb;
}

/* out = (a + b) * scale. `out` may be `a`. */
VECTORIZED void add_scaled(float *out, const float *a, const float *restrict b, int64_t n, float scale) {
    for (int64_t i = 0; i < n; i++) out[i] = (a[i] + b[i]) * scale;
}

INLINE void sum_in_cache(float *const *outputs, const float *const *inputs, int64_t count, int64_t at, int64_t n,
                         float scale) {
    enum { PART = 256 };
    float total[PART];
    for (; at < n; at += PART) {
        int64_t size = smaller(PART, n - at);
        for (int64_t i = 0; i < size; i++) total[i] = inputs[0][at + i] + inputs[1][at + i];
        for (int64_t k = 2; k < count; k++)
            for (int64_t i = 0; i < size; i++) total[i] += inputs[k][at + i];
        for (int64_t k = 0; k < count; k++)
            for (int64_t i = 0; i < size; i++) outputs[k][at + i] = total[i] * scale;
    }
}

/* Each of the `count` outputs, at least 2, becomes the sum of the inputs, in their order, times `scale`. */
VECTORIZED void sum_to_all(float *const *outputs, const float *const *inputs, int64_t count, int64_t n, float scale) {
    int64_t at = 0;
#if defined(__x86_64__)
    /* Large outputs leave the cache before they are read. So they are written past it, and not read first. */
    int streams = count * n >= STREAMED_FLOATS;
    for (int64_t k = 1; k < count; k++) streams &= ((uintptr_t)outputs[k] - (uintptr_t)outputs[0]) % 64 == 0;
    if (streams) {
        at = smaller(n, -(uintptr_t)outputs[0] % 64 / sizeof(float));
        sum_in_cache(outputs, inputs, count, 0, at, scale);
        for (; at + 16 <= n; at += 16) {
            __m256 low = _mm256_loadu_ps(inputs[0] + at), high = _mm256_loadu_ps(inputs[0] + at + 8);
            for (int64_t k = 1; k < count; k++)
                low += _mm256_loadu_ps(inputs[k] + at), high += _mm256_loadu_ps(inputs[k] + at + 8);
            for (int64_t k = 0; k < count; k++)
                _mm256_stream_ps(outputs[k] + at, low * scale), _mm256_stream_ps(outputs[k] + at + 8, high * scale);
        }
        _mm_sfence();
    }
#endif
    sum_in_cache(outputs, inputs, count, at, n, scale);
}

/* Integer codes, in the format of stretto/codecs/integers.py: the codes of a chunk are divided into planes, and byte i
 * holds the i-th code of each plane. An incomplete last block is a chunk of its own. */

INLINE int64_t chunk_size(int64_t left, int64_t chunk, int64_t block) {
    return left < block ? left : smaller(chunk, left - left % block);
}

INLINE void write_codes(const float *restrict x, uint8_t *restrict codes, int64_t n, float factor, float bias,
                        int shift, uint8_t signs) {
    if (shift)
        for (int64_t i = 0; i < n; i++) codes[i] ^= (uint8_t)((int32_t)__builtin_fmaf(x[i], factor, bias) << shift);
    else
        for (int64_t i = 0; i < n; i++) codes[i] = (uint8_t)(int32_t)__builtin_fmaf(x[i], factor, bias) ^ signs;
}

/* Encodes x as floor(levels * x / scale + bias), with the largest magnitude of each block as its scale.
 * Returns whether all of x is finite; if not, the output is incomplete. */
VECTORIZED int quantize(const float *x, uint8_t *scales, uint8_t *codes, int64_t n, int64_t chunk, int64_t block,
                        int64_t bits, float levels, float bias) {
    uint8_t signs = bits == 8 ? 0x80 : bits == 4 ? 0x88 : 0xaa;
    for (int64_t size, length; n; n -= size, x += size, codes += length) {
        size = chunk_size(n, chunk, block), length = (size * bits + 7) / 8;
        for (int64_t at = 0, byte = 0, shift = 0; at < size; scales += sizeof(float)) {
            int64_t stop = smaller(size, at + block);
            int32_t largest = 0;
            for (int64_t i = at; i < stop; i++) largest = larger_magnitude(largest, x[i]);
            if (largest >= INFINITE) return 0;
            float scale;
            memcpy(&scale, &largest, sizeof scale);
            float factor = levels / (scale < MIN_SCALE ? MIN_SCALE : scale), sent = scale < MIN_SCALE ? 0 : scale;
            memcpy(scales, &sent, sizeof sent);
            while (at < stop) {
                int64_t count = smaller(stop - at, length - byte);
                write_codes(x + at, codes + byte, count, factor, bias, shift, signs);
                at += count, byte += count;
                if (byte == length) byte = 0, shift += bits;
            }
        }
    }
    return 1;
}

/* The nearest bfloat16 of a finite number; of two, the even one. */
INLINE float to_bfloat16(float x) {
    uint32_t bits;
    memcpy(&bits, &x, sizeof bits);
    bits = (bits + 0x7fff + (bits >> 16 & 1)) & 0xffff0000;
    memcpy(&x, &bits, sizeof x);
    return x;
}

INLINE void read_codes(const uint8_t *restrict codes, float *restrict out, int64_t n, float scale, int shift,
                       int32_t mask, int32_t center, int adds, int rounds) {
    for (int64_t i = 0; i < n; i++) {
        float x = (float)((((int32_t)((uint32_t)codes[i] << shift) >> 24) & mask) | center) * scale;
        out[i] = adds ? out[i] + (rounds ? to_bfloat16(x) : x) : x;
    }
}

/* Moves each code into the highest bits of a signed byte, sets the bits `center`, and multiplies it by the scale of its
 * block. The result is written to `out`, or added to it. With `rounds`, it is rounded to bfloat16 and added. */
VECTORIZED void dequantize(const uint8_t *codes, const float *scales, float *out, int64_t n, int64_t chunk,
                           int64_t block, int64_t bits, int64_t center, int64_t adds, int64_t rounds) {
    int32_t mask = -(1 << (8 - bits));
    for (int64_t size, length; n; n -= size, out += size, codes += length) {
        size = chunk_size(n, chunk, block), length = (size * bits + 7) / 8;
        for (int64_t at = 0, byte = 0, shift = 32 - bits; at < size; scales++) {
            for (int64_t stop = smaller(size, at + block); at < stop;) {
                int64_t count = smaller(stop - at, length - byte);
                if (rounds)
                    read_codes(codes + byte, out + at, count, *scales, shift, mask, center, 1, 1);
                else if (adds)
                    read_codes(codes + byte, out + at, count, *scales, shift, mask, center, 1, 0);
                else
                    read_codes(codes + byte, out + at, count, *scales, shift, mask, center, 0, 0);
                at += count, byte += count;
                if (byte == length) byte = 0, shift -= bits;
            }
        }
    }
}

/* Tiles, in the format of stretto/hooks/shared/rounding.py. Each function returns 0 if memory is short.
 * Encoding sums in another order than PyTorch does, so a scale is rarely the next one. Decoding gives the same bits. */

enum { BLOCK = 64, LANES = 8, DROPPED_BITS = 21, SMALLEST_SCALE = (127 - 48) << 2 };
enum { STRIP = 16 * BLOCK }; /* A strip stays in the first-level cache between two loops. */

typedef struct {
    uint8_t *codes, *magnitudes, *rows, *columns, *padding, *end;
} Tile;

INLINE Tile find_tile(uint8_t *raw, int64_t rows, int64_t columns, int64_t bits) {
    int64_t blocks = (rows * columns + BLOCK - 1) / BLOCK;
    Tile tile = {.codes = raw, .magnitudes = raw + blocks * BLOCK * bits / 8};
    tile.rows = tile.magnitudes + 2 * blocks;
    tile.columns = tile.rows + rows;
    tile.padding = tile.columns + columns;
    tile.end = raw + (tile.padding - raw + 7) / 8 * 8;
    return tile;
}

INLINE float from_bits(uint32_t bits) {
    float x;
    memcpy(&x, &bits, sizeof x);
    return x;
}

INLINE uint32_t to_bits(float x) {
    uint32_t bits;
    memcpy(&bits, &x, sizeof bits);
    return bits;
}

INLINE float to_scale(uint8_t raw) { return from_bits((uint32_t)(raw + SMALLEST_SCALE) << DROPPED_BITS); }

INLINE uint8_t from_mean_square(float x) {
    int32_t kept = (larger_magnitude(0, __builtin_sqrtf(x)) >> DROPPED_BITS) - SMALLEST_SCALE;
    return kept < 0 ? 0 : kept > 255 ? 255 : kept;
}

INLINE float square(float x) { return x * x; }

/* The processor does not load across the edge of a page by itself. Any address is allowed. */
INLINE void prefetch_block(const float *x) {
    for (int i = 0; i < BLOCK; i += 16) __builtin_prefetch(x + i);
}

/* The compiler does not reorder a sum by itself. */
INLINE float sum_of_squares(const float *x, int64_t n, float factor) {
    typedef float Lanes __attribute__((vector_size(LANES * sizeof(float))));
    Lanes sums = {0}, next;
    int64_t i = 0;
    for (; i + LANES <= n; i += LANES) {
        __builtin_prefetch(x + i + STRIP);
        memcpy(&next, x + i, sizeof next);
        sums += (next * factor) * (next * factor);
    }
    float sum = ((sums[0] + sums[4]) + (sums[1] + sums[5])) + ((sums[2] + sums[6]) + (sums[3] + sums[7]));
    for (; i < n; i++) sum += square(x[i] * factor);
    return sum;
}

/* Writes the scales, and leaves their inverses in `of_rows` and `of_columns`. */
INLINE void measure_tile(const float *restrict x, Tile tile, int64_t rows, int64_t columns, float factor,
                         float *restrict of_rows, float *restrict of_columns) {
    for (int64_t row = 0; row < rows; row++) of_rows[row] = sum_of_squares(x + row * columns, columns, factor);
    for (int64_t row = 0; row < rows; row++) {
        tile.rows[row] = from_mean_square(of_rows[row] / columns);
        of_rows[row] = 1 / to_scale(tile.rows[row]);
    }
    memset(of_columns, 0, columns * sizeof *of_columns);
    for (int64_t row = 0; row < rows; row++, x += columns)
        for (int64_t i = 0; i < columns; i++) of_columns[i] += square(x[i] * factor * of_rows[row]);
    for (int64_t i = 0; i < columns; i++) {
        tile.columns[i] = from_mean_square(of_columns[i] / rows);
        of_columns[i] = 1 / to_scale(tile.columns[i]);
    }
}

INLINE void round_strip(const float *restrict x, int64_t blocks, uint8_t *restrict codes, uint8_t *restrict magnitudes,
                        int64_t bits) {
    int32_t center = 1 << (bits - 1), largest[STRIP / BLOCK];
    for (int64_t block = 0; block < blocks; block++) {
        int32_t found = to_bits(0x1p-60f);
        for (int i = 0; i < BLOCK; i++) found = larger_magnitude(found, x[block * BLOCK + i]);
        largest[block] = found;
    }
    float shift = 0x1p23f + center; /* Adding it rounds a number, and leaves its code in the lowest bits. */
    for (int64_t block = 0; block < blocks; block++, x += BLOCK, codes += BLOCK * bits / 8) {
        float factor = 1 / from_bits(largest[block]) * (center - 1);
        uint16_t magnitude = largest[block] < INFINITE ? to_bits(to_bfloat16(from_bits(largest[block]))) >> 16 : 0x7fc0;
        memcpy(magnitudes + 2 * block, &magnitude, 2);
        if (largest[block] >= INFINITE)
            memset(codes, bits == 8 ? 0x80 : 0x88, BLOCK * bits / 8);
        else if (bits == 8)
            for (int i = 0; i < BLOCK; i++) codes[i] = to_bits(x[i] * factor + shift);
        else
            for (int i = 0; i < BLOCK / 2; i++)
                codes[i] = to_bits(x[i] * factor + shift) | to_bits(x[BLOCK / 2 + i] * factor + shift) << 4;
    }
}

/* Encodes `count` tiles of x * factor. */
VECTORIZED int round_tiles(const float *x, uint8_t *raw, int64_t count, int64_t rows, int64_t columns, int64_t bits,
                           float factor) {
    float *inverses = malloc((columns + rows) * sizeof *inverses);
    if (!inverses) return 0;
    for (; count; count--) {
        Tile tile = find_tile(raw, rows, columns, bits);
        measure_tile(x, tile, rows, columns, factor, inverses + columns, inverses);
        for (int64_t start = 0, row = 0, column = 0; start < rows * columns; start += STRIP) {
            _Alignas(64) float strip[STRIP];
            int64_t size = smaller(STRIP, rows * columns - start), blocks = (size + BLOCK - 1) / BLOCK;
            for (int64_t at = 0, n; at < size; at += n, x += n) {
                float inverse = inverses[columns + row];
                n = smaller(size - at, columns - column);
                for (int64_t i = 0; i < n; i++) strip[at + i] = x[i] * factor * inverse * inverses[column + i];
                if ((column += n) == columns) column = 0, row++;
            }
            memset(strip + size, 0, (blocks * BLOCK - size) * sizeof *strip);
            round_strip(strip, blocks, tile.codes + start * bits / 8, tile.magnitudes + start / BLOCK * 2, bits);
        }
        memset(tile.padding, 0, tile.end - tile.padding);
        raw = tile.end;
    }
    free(inverses);
    return 1;
}

INLINE void restore_strip(float *restrict out, int64_t blocks, const uint8_t *restrict codes,
                          const uint8_t *restrict magnitudes, int64_t bits, const float *next) {
    for (int64_t block = 0; block < blocks; block++, out += BLOCK, codes += BLOCK * bits / 8) {
        prefetch_block(next + block * BLOCK);
        uint16_t magnitude;
        memcpy(&magnitude, magnitudes + 2 * block, 2);
        float unit = from_bits((uint32_t)magnitude << 16) * (bits == 8 ? 1.0f / 127 : 1.0f / 7);
        if (bits == 8)
            for (int i = 0; i < BLOCK; i++) out[i] = (codes[i] - 128) * unit;
        else
            for (int i = 0; i < BLOCK / 2; i++) {
                out[i] = ((codes[i] & 15) - 8) * unit;
                out[BLOCK / 2 + i] = ((codes[i] >> 4) - 8) * unit;
            }
    }
}

INLINE int decode_tiles(float *restrict out, uint8_t *raw, int64_t count, int64_t rows, int64_t columns, int64_t bits,
                        float factor, int adds) {
    float *scales = malloc(columns * sizeof *scales);
    if (!scales) return 0;
    for (; count; count--) {
        Tile tile = find_tile(raw, rows, columns, bits);
        for (int64_t i = 0; i < columns; i++) scales[i] = to_scale(tile.columns[i]);
        for (int64_t start = 0, row = 0, column = 0; start < rows * columns; start += STRIP) {
            _Alignas(64) float strip[STRIP];
            int64_t size = smaller(STRIP, rows * columns - start), blocks = (size + BLOCK - 1) / BLOCK;
            restore_strip(strip, blocks, tile.codes + start * bits / 8, tile.magnitudes + start / BLOCK * 2, bits, out);
            for (int64_t at = 0, n; at < size; at += n, out += n) {
                float scale = to_scale(tile.rows[row]);
                n = smaller(size - at, columns - column);
                for (int64_t i = 0; i < n; i++) {
                    float x = strip[at + i] * scales[column + i] * scale * factor;
                    out[i] = adds ? out[i] + x : x;
                }
                if ((column += n) == columns) column = 0, row++;
            }
        }
        raw = tile.end;
    }
    free(scales);
    return 1;
}

/* Writes the values of `count` tiles, times factor. */
VECTORIZED int restore_tiles(float *out, uint8_t *raw, int64_t count, int64_t rows, int64_t columns, int64_t bits,
                             float factor) {
    return decode_tiles(out, raw, count, rows, columns, bits, factor, 0);
}

/* Adds them to `out`. */
VECTORIZED int add_tiles(float *out, uint8_t *raw, int64_t count, int64_t rows, int64_t columns, int64_t bits,
                         float factor) {
    return decode_tiles(out, raw, count, rows, columns, bits, factor, 1);
}

/* Asks for the block that lies WORDS_AHEAD of this one. The processor itself does not prefetch beyond a page. */
INLINE void prefetch_ahead(const void *block) {
    for (int word = 0; word < BLOCK_WORDS; word += 16)
        __builtin_prefetch((const void *)((uintptr_t)block + 4 * (WORDS_AHEAD + word)));
}

/* Continues a checksum with n 32-bit words. Each has a factor that depends on its position, as in checksum.py. */
VECTORIZED int hash_words(const uint32_t *words, int64_t n, int64_t before) {
    uint64_t total = 0;
    uint32_t factor = (uint32_t)before;
    for (int64_t start = 0; start < n; start += BLOCK_WORDS) {
        int64_t stop = smaller(n, start + BLOCK_WORDS);
        prefetch_ahead(words + start);
        for (int64_t i = start; i < stop; i++, factor += 0x9e3779b1u)
            total += (uint64_t)words[i] * ((factor ^ factor >> 15) | 1);
    }
    total = (total ^ total >> 32 ^ (uint32_t)before) * 0x9e3779b97f4a7c15u;
    return (int)(total >> 33);
}

/* A part of a gradient: `count` tiles, which take `nbytes` in a bucket. Without values, it is zeros and is not read. */
typedef struct {
    float *values;
    int64_t count, rows, columns, nbytes;
} Piece;

INLINE int64_t count_elements(const Piece *piece) { return piece->count * piece->rows * piece->columns; }
INLINE int is_rounded(const Piece *piece, int64_t bits) { return bits < 32 && piece->columns > 1; }

INLINE void multiply(float *restrict out, const float *restrict x, int64_t n, float factor) {
    for (int64_t start = 0; start < n; start += BLOCK_WORDS) {
        int64_t stop = smaller(n, start + BLOCK_WORDS);
        prefetch_ahead(x + start);
        prefetch_ahead(out + start);
        for (int64_t i = start; i < stop; i++) out[i] = x[i] * factor;
    }
}

INLINE double sum_squares(const float *x, int64_t n) {
    double total = 0;
    int64_t i = 0;
    for (; i + 1024 <= n; i += 1024) {
        float lanes[32] = {0};
        for (int row = 0; row < 1024; row += 32)
            for (int lane = 0; lane < 32; lane++) lanes[lane] += x[i + row + lane] * x[i + row + lane];
        for (int lane = 0; lane < 32; lane++) total += lanes[lane];
    }
    for (; i < n; i++) total += x[i] * x[i];
    return total;
}

/* Encodes a bucket, times factor. If `hash` is given, it gets what measure_pieces() returns. Returns 0 without memory. */
VECTORIZED int write_pieces(const Piece *piece, int64_t n, uint8_t *raw, int64_t bits, float factor, int *hash) {
    for (const Piece *end = piece + n; piece < end; raw += piece->nbytes, piece++) {
        if (!piece->values) {
            memset(raw, 0, piece->nbytes);
            continue;
        }
        if (hash) *hash = hash_words((const uint32_t *)piece->values, count_elements(piece), *hash);
        if (!is_rounded(piece, bits)) multiply((float *)raw, piece->values, count_elements(piece), factor);
        else if (!round_tiles(piece->values, raw, piece->count, piece->rows, piece->columns, bits, factor)) return 0;
    }
    return 1;
}

/* Like write_pieces() for an exact bucket. Adds the squares of the values to `squares`, while they are in the cache. */
VECTORIZED int copy_pieces(const Piece *piece, int64_t n, float *out, float factor, double *squares) {
    for (const Piece *end = piece + n; piece < end; out += count_elements(piece), piece++) {
        if (!piece->values) memset(out, 0, piece->nbytes);
        for (int64_t at = 0; piece->values && at < count_elements(piece); at += 1024) {
            int64_t size = smaller(1024, count_elements(piece) - at);
            multiply(out + at, piece->values + at, size, factor);
            *squares += sum_squares(piece->values + at, size);
        }
    }
    return 1;
}

/* Decodes a bucket, times factor. Returns 0 without memory. */
VECTORIZED int read_pieces(const Piece *piece, int64_t n, uint8_t *raw, int64_t bits, float factor) {
    for (const Piece *end = piece + n; piece < end; raw += piece->nbytes, piece++) {
        if (!piece->values) continue;
        if (!is_rounded(piece, bits)) multiply(piece->values, (const float *)raw, count_elements(piece), factor);
        else if (!restore_tiles(piece->values, raw, piece->count, piece->rows, piece->columns, bits, factor)) return 0;
    }
    return 1;
}

/* Like read_pieces(), for the sum of `count` exact buckets, which are added in their order.
   A bucket without an address is the pieces' own values times `weight`, which saves reading their copy. */
VECTORIZED int sum_pieces(const Piece *piece, int64_t n, const float *const *buckets, int64_t count, float weight,
                          float factor) {
    int64_t start = 0;
    float total[BLOCK_WORDS];
    for (const Piece *end = piece + n; piece < end; start += count_elements(piece), piece++) {
        for (int64_t at = 0; piece->values && at < count_elements(piece); at += BLOCK_WORDS) {
            int64_t size = smaller(BLOCK_WORDS, count_elements(piece) - at);
            float *out = piece->values + at;
            prefetch_ahead(out);
            for (int64_t k = 0; k < count; k++) {
                const float *next = buckets[k] ? buckets[k] + start + at : out;
                float scale = buckets[k] ? 1 : weight;
                if (buckets[k]) prefetch_ahead(next);
                if (k == 0)
                    for (int64_t i = 0; i < size; i++) total[i] = next[i] * scale;
                else
                    for (int64_t i = 0; i < size; i++) total[i] += next[i] * scale;
            }
            for (int64_t i = 0; i < size; i++) out[i] = total[i] * factor;
        }
    }
    return 1;
}

/* Returns a checksum of a bucket's values, and adds their squares to `squares`. */
VECTORIZED int measure_pieces(const Piece *piece, int64_t n, double *squares) {
    int hash = 0;
    for (const Piece *end = piece + n; piece < end; piece++) {
        if (!piece->values) continue;
        hash = hash_words((const uint32_t *)piece->values, count_elements(piece), hash);
        *squares += sum_squares(piece->values, count_elements(piece));
    }
    return hash;
}
