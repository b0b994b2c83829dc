// An MPI job that shares files in the usual ways. Each rank writes one block, and then checks the blocks of all ranks.

#include <hdf5.h>
#include <mpi.h>
#include <stdio.h>

// Not a multiple of the page size, so that neighboring ranks write to the same page.
enum { BLOCK_VALUES = 10007, ROUNDS = 5 };

static int rank, rank_count;
static int block[BLOCK_VALUES];

static void require(int condition, const char *name, const char *problem) {
    if (!condition) {
        fprintf(stderr, "rank %d: %s: %s\n", rank, name, problem);
        MPI_Abort(MPI_COMM_WORLD, 1);
    }
}

// Never 0, so that a hole does not pass for data.
static int value_of(int writer, int round) { return 1 + writer + round * rank_count; }

static void fill_block(int value) {
    for (int i = 0; i < BLOCK_VALUES; i++) block[i] = value;
}

static void check_block(const char *name, int writer, int round) {
    for (int i = 0; i < BLOCK_VALUES; i++) require(block[i] == value_of(writer, round), name, "a block has wrong data");
}

static MPI_File open_shared(const char *name) {
    MPI_File file;
    MPI_File_open(MPI_COMM_WORLD, name, MPI_MODE_CREATE | MPI_MODE_RDWR, MPI_INFO_NULL, &file);
    return file;
}

static void write_own_block(MPI_File file, int round) {
    fill_block(value_of(rank, round));
    MPI_File_write_at(file, rank * sizeof block, block, BLOCK_VALUES, MPI_INT, MPI_STATUS_IGNORE);
}

static void check_all_blocks(MPI_File file, const char *name, int round) {
    for (int writer = 0; writer < rank_count; writer++) {
        fill_block(0);
        MPI_File_read_at(file, writer * sizeof block, block, BLOCK_VALUES, MPI_INT, MPI_STATUS_IGNORE);
        check_block(name, writer, round);
    }
}

// What the MPI standard prescribes between a write and a read by another rank.
static void synchronize(MPI_File file) {
    MPI_File_sync(file);
    MPI_Barrier(MPI_COMM_WORLD);
    MPI_File_sync(file);
}

// Creates the file in the first round, and empties it in the later ones.
static void replace_output(const char *name, int round) {
    MPI_File file = open_shared(name);
    MPI_File_set_size(file, 0);
    MPI_Barrier(MPI_COMM_WORLD);
    write_own_block(file, round);
    MPI_File_close(&file);
    MPI_Barrier(MPI_COMM_WORLD);

    file = open_shared(name);
    check_all_blocks(file, name, round);
    MPI_File_close(&file);
    MPI_Barrier(MPI_COMM_WORLD);
}

static void exchange_through_open_file(const char *name) {
    MPI_File file = open_shared(name);
    for (int round = 0; round < ROUNDS; round++) {
        write_own_block(file, round);
        synchronize(file);
        check_all_blocks(file, name, round);
        synchronize(file);
    }
    MPI_File_close(&file);
}

// Selects the block of `writer` in a data set.
static void select_block(hid_t space, int writer) {
    hsize_t start = (hsize_t)writer * BLOCK_VALUES, count = BLOCK_VALUES;
    H5Sselect_hyperslab(space, H5S_SELECT_SET, &start, NULL, &count, NULL);
}

static void replace_hdf5_file(const char *name, int round) {
    hid_t access = H5Pcreate(H5P_FILE_ACCESS);
    H5Pset_fapl_mpio(access, MPI_COMM_WORLD, MPI_INFO_NULL);
    hsize_t own_values = BLOCK_VALUES, all_values = own_values * rank_count;
    hid_t in_memory = H5Screate_simple(1, &own_values, NULL), in_file = H5Screate_simple(1, &all_values, NULL);

    hid_t file = H5Fcreate(name, H5F_ACC_TRUNC, H5P_DEFAULT, access);
    hid_t data = H5Dcreate2(file, "data", H5T_NATIVE_INT, in_file, H5P_DEFAULT, H5P_DEFAULT, H5P_DEFAULT);
    fill_block(value_of(rank, round));
    select_block(in_file, rank);
    require(H5Dwrite(data, H5T_NATIVE_INT, in_memory, in_file, H5P_DEFAULT, block) >= 0, name, "cannot write");
    require(H5Dclose(data) >= 0 && H5Fclose(file) >= 0, name, "cannot close");
    MPI_Barrier(MPI_COMM_WORLD);

    file = H5Fopen(name, H5F_ACC_RDONLY, access);
    data = H5Dopen2(file, "data", H5P_DEFAULT);
    for (int writer = 0; writer < rank_count; writer++) {
        select_block(in_file, writer);
        require(H5Dread(data, H5T_NATIVE_INT, in_memory, in_file, H5P_DEFAULT, block) >= 0, name, "cannot read");
        check_block(name, writer, round);
    }
    H5Dclose(data);
    H5Fclose(file);
    H5Sclose(in_file);
    H5Sclose(in_memory);
    H5Pclose(access);
    MPI_Barrier(MPI_COMM_WORLD);
}

int main(int argc, char **argv) {
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &rank_count);
    // By default, MPI-IO only returns its errors.
    MPI_File_set_errhandler(MPI_FILE_NULL, MPI_ERRORS_ARE_FATAL);
    for (int round = 0; round < ROUNDS; round++) replace_output("output", round);
    exchange_through_open_file("exchange");

    // HDF5 tries to open a file before it creates it.
    MPI_File_set_errhandler(MPI_FILE_NULL, MPI_ERRORS_RETURN);
    for (int round = 0; round < ROUNDS; round++) replace_hdf5_file("output.h5", round);
    return MPI_Finalize();
}
