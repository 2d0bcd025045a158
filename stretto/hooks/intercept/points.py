"""What happens in each function of PyTorch and Python that ``stretto join`` patches, and in which order.

Each machine runs the whole script, but computes only a part of each step: a *slice* of each batch, or some of the
accumulated *micro-batches*. A restarted script first *replays* the steps that it has missed, and *skips* most of them.

The handlers of a ``Point`` surround each other, the first one outermost. Each is called as ``handler(proceed, ...)``,
and ``proceed(...)`` calls the next one, and at last the function itself. Those of an ``Event`` are called in turn,
after its function. ``Feature`` says where their code is. RANK, which counts the steps of a training process and
all-reduces them, is always in use. After two steps, a run with slices drops MICRO_BATCHES, and one with micro-batches
drops TAKEOVER, LOSS_WEIGHTS and FILLING. A plain loop gets REPLAY then. TURN_TAKING only watches until the machines
take turns at whole steps. The methods of tensors are in ``tensors``.
"""

from ..shared.features import Feature
from .dispatch import AuditEvents, Backward, Event, ModuleCall, Point

# A step, from its batch to its end

BATCH = Event(
    order=[
        Feature.KEPT,
        Feature.LOSS_WEIGHTS,
        Feature.TAKEOVER,
        Feature.FIRST_STEPS,
        Feature.REPLAY,
        Feature.TURN_TAKING,
    ]
)
MODULE_CALL = ModuleCall(
    "torch.nn:Module.__call__",  # Not for the layers inside a model.
    order=[
        Feature.KEPT,  # Hides the inside of a model from the mode that follows the loop, and labels the outputs.
        Feature.RESUME,  # After a finished training, gives the script its models again.
        Feature.FIRST_STEPS,  # In the first steps of a training, measures the inputs.
        Feature.REPLAY,  # In a skipped step, returns placeholders instead of proceeding.
        Feature.TURN_TAKING,  # In another machine's turn, returns the outputs of this machine's last one.
        Feature.RECORDING,  # In a few steps, records the call, to repeat it on slices or on a whole batch.
        Feature.FILLING,  # Proceeds with the real rows of a filled slice, and fills the outputs.
        Feature.MICRO_BATCHES,  # For another machine's micro-batch, returns placeholders that it can compute later.
        Feature.LOSS_WEIGHTS,  # While a test runs a compiled model eagerly, keeps its activations on the host.
    ],
)
BACKWARD = Backward(
    "torch.autograd:backward",  # What loss.backward() calls. A pass during another one has no handlers.
    order=[
        Feature.KEPT,  # Hides the pass from the mode that follows the loop, as it does in the functions below.
        # Proceeds, and then records the script's loss, or in a replay gives it the recorded value. A skipped step does
        # not proceed: its pass ends at the placeholders, and .grad gets an earlier value, which is never applied.
        Feature.REPLAY,
        # Proceeds, and notes the variables that the script's hooks change.
        Feature.VARIABLES,
        # Does not proceed in another machine's turn, and .grad gets an earlier value, which is never applied. Of a
        # machine's several turns in one cycle, it keeps the gradients until the last one.
        Feature.TURN_TAKING,
        # Counts the passes of the step, and proceeds.
        Feature.TAKEOVER,
        # Proceeds only for this machine's micro-batches, and keeps RANK from all-reducing. It all-reduces the sum
        # itself: after the step's last micro-batch, or earlier if the script reads a gradient or steps. All machines
        # proceed with a pass that has further arguments, such as retain_graph.
        Feature.MICRO_BATCHES,
        # Reads from the graph how many samples or tokens the loss is a mean over, which gives this slice its weight,
        # and proceeds. In a few steps, it first tests that the loss treats each sample on its own, and afterward
        # compares the gradient with that of slices.
        Feature.LOSS_WEIGHTS,
        # Proceeds to PyTorch with the loss times this machine's part of the step, while a thread may send finished
        # gradients. Then it waits for the all-reduce, which leaves the gradients of all machines in .grad. If a slice
        # is missing, TAKEOVER computes the whole batch there. Under a framework, its adapter all-reduces instead,
        # and machines that only average their weights make no all-reduce.
        Feature.RANK,
    ],
)
MICRO_BATCH = Event(order=[Feature.LOSS_WEIGHTS])  # Trainer is about to compute one that it has drawn earlier.
BACKWARD_END = Event(order=[Feature.FIRST_STEPS, Feature.TURN_TAKING])  # RANK fires it before the all-reduce.
# REPLAY skips these in a skipped step, and TURN_TAKING in one without an update. MICRO_BATCHES first all-reduces its
# sum. RANK notes the unscaled loss, checks what is clipped, and counts a step that the scaler skips.
SCALE = Point("torch.amp:GradScaler.scale", order=[Feature.REPLAY, Feature.RANK])
SHARDED_SCALE = Point("torch.distributed.fsdp.sharded_grad_scaler:ShardedGradScaler.scale", order=[Feature.RANK])
UNSCALE = Point(
    "torch.amp:GradScaler.unscale_", order=[Feature.KEPT, Feature.REPLAY, Feature.TURN_TAKING, Feature.MICRO_BATCHES]
)
CLIP_NORM = Point(
    "torch.nn.utils.clip_grad:clip_grad_norm_",
    order=[Feature.KEPT, Feature.REPLAY, Feature.TURN_TAKING, Feature.RANK],
    is_eager_only=True,
)
RECALLED_NORM = Event(order=[Feature.TURN_TAKING])  # A replay has given the result of clipping its recorded value.
CLIP_VALUE = Point(
    "torch.nn.utils.clip_grad:clip_grad_value_",
    order=[Feature.KEPT, Feature.REPLAY, Feature.TURN_TAKING],
    is_eager_only=True,
)
SCALER_STEP = Point(
    "torch.amp:GradScaler.step",
    order=[Feature.KEPT, Feature.FRAMEWORKS, Feature.REPLAY, Feature.TURN_TAKING, Feature.RANK, Feature.MICRO_BATCHES],
)
SCALER_UPDATE = Point("torch.amp:GradScaler.update", order=[Feature.KEPT, Feature.REPLAY, Feature.TURN_TAKING])
# The rank fires these from PyTorch's hooks around optimizer.step(). DIVISION chooses the features of the next step.
BEFORE_UPDATE = Event(
    order=[Feature.KEPT, Feature.FILLING, Feature.RECORDING, Feature.TURN_TAKING, Feature.MICRO_BATCHES, Feature.REPLAY]
)
# It follows if the optimizer has never made a step.
FIRST_UPDATE = Event(order=[Feature.VARIABLES, Feature.FIRST_STEPS, Feature.RESUME])
BEFORE_CLOSURE = Event(order=[Feature.RECORDING])  # Follows if the step has a closure.
# The loop has passed floats to a function of its weights.
WEIGHT_FACTORS = Event(order=[Feature.FIRST_STEPS])
# The loop has called a function of PyTorch, or has read a tensor.
TENSOR_USE = Event(order=[Feature.MICRO_BATCHES])
STEP_END = Event(
    order=[
        Feature.LOSS_WEIGHTS,
        Feature.MICRO_BATCHES,
        Feature.TAKEOVER,
        Feature.RECORDING,
        Feature.FILE_GUARD,
        Feature.FRAMEWORKS,
        Feature.FIRST_STEPS,
        Feature.DIVISION,
    ]
)
AFTER_UPDATE = Event(order=[Feature.TURN_TAKING, Feature.REPLAY])
BEFORE_FIRST_SYNC = Event(order=[Feature.VARIABLES, Feature.MICRO_BATCHES, Feature.FIRST_STEPS, Feature.RESUME])
BEFORE_SYNC = Event(order=[Feature.RESUME])
COPY_FOR_SAVE = Event(order=[Feature.RESUME, Feature.VARIABLES])  # When the machine process takes the state.
BEFORE_SAVE = Event(order=[Feature.RESUME])  # Between two steps, where a sync point may follow.
# Also after an update that needed no sync point.
AFTER_SYNC = Event(order=[Feature.RESUME, Feature.REPLAY, Feature.TURN_TAKING, Feature.RECORDING, Feature.FILLING])
EPOCH_END = Event(order=[Feature.FILLING, Feature.TURN_TAKING, Feature.REPLAY])
TRAINING_END = Event(order=[Feature.RESUME, Feature.REPLAY, Feature.VARIABLES])  # Of a framework.
ZERO_GRAD = Point(
    "torch.optim:Optimizer.zero_grad",
    "torch.nn:Module.zero_grad",
    order=[Feature.RECORDING, Feature.KEPT, Feature.RANK],
    is_eager_only=True,
)

# Modules, optimizers and schedulers

NEW_MODULE = Event("torch.nn:Module.__init__", order=[Feature.MODULES, Feature.DATA])
COPIED_MODULE = Event("torch.nn:Module.__setstate__", order=[Feature.MODULES, Feature.DATA])
COMPILE = Point("torch:compile", order=[Feature.KEPT])  # A compiled function is called as a model is.
SCRIPTED_CALL = Point(  # No mode sees inside TorchScript.
    "torch._C:ScriptFunction.__call__", "torch._C:ScriptMethod.__call__", order=[Feature.KEPT], is_eager_only=True
)
THREAD_RUN = Point("threading:Thread._bootstrap_inner", order=[Feature.KEPT])  # Subclasses replace run().
BACKWARD_HOOK = Point(
    *(f"torch:Tensor.register_{kind}" for kind in ("hook", "post_accumulate_grad_hook")),
    *(f"torch.nn:Module.register_{kind}_hook" for kind in ("backward", "full_backward", "full_backward_pre")),
    order=[Feature.VARIABLES],
    is_eager_only=True,
)
EVAL = Point("torch.nn:Module.eval", order=[Feature.ONE_MODEL], is_eager_only=True)
STATE_DICT = Point(
    "torch.nn:Module.state_dict", order=[Feature.FRAMEWORKS, Feature.ONE_MODEL, Feature.REPLAY], is_eager_only=True
)
LOAD_STATE_DICT = Point("torch.nn:Module.load_state_dict", order=[Feature.RESUME, Feature.REPLAY])
NEW_OPTIMIZER = Event(
    "torch.optim:Optimizer.__init__",
    order=[
        Feature.RANK,
        Feature.DATA,
        Feature.MODULES,
        Feature.LOSS_WEIGHTS,
        Feature.FILE_GUARD,
        Feature.RESUME,
        Feature.FIRST_STEPS,
        Feature.VARIABLES,
    ],
)
LOADED_OPTIMIZER = Event("torch.optim:Optimizer.__setstate__", order=[Feature.RANK, Feature.REPLAY])
_LR = "torch.optim.lr_scheduler"
NEW_SCHEDULER = Event(
    f"{_LR}:LRScheduler.__init__", f"{_LR}:SequentialLR.__init__", order=[Feature.SCHEDULES, Feature.FIRST_STEPS]
)
NEW_LAMBDA_LR = Event(f"{_LR}:LambdaLR.__init__", order=[Feature.RANK])
NEW_PLATEAU = Event(f"{_LR}:ReduceLROnPlateau.__init__", order=[Feature.RANK, Feature.FIRST_STEPS])
PLATEAU_STEP = Point(f"{_LR}:ReduceLROnPlateau.step", order=[Feature.SCHEDULES])
SCHEDULER_STEP = Point(f"{_LR}:LRScheduler.step", order=[Feature.FRAMEWORKS])
OWN_SCHEDULER_STEP = Point(order=[Feature.SCHEDULES])  # Of the classes that the script uses.

# Loaders. DATA divides them, REPLAY leaves the batches of skipped steps unloaded, and RESUME follows their generators.

_LOADER = "torch.utils.data:DataLoader"
_STATEFUL = "torchdata.stateful_dataloader:StatefulDataLoader"
_ITERATOR = "torch.utils.data.dataloader:_BaseDataLoaderIter"
LOADER_INIT = Point(f"{_LOADER}.__init__", f"{_STATEFUL}.__init__", order=[Feature.DATA])
LOADER_ITER = Point(f"{_LOADER}.__iter__", f"{_STATEFUL}.__iter__", order=[Feature.KEPT, Feature.RESUME, Feature.DATA])
LOADER_LEN = Point(f"{_LOADER}.__len__", order=[Feature.DATA])
OWN_LOADER_LEN = Point(order=[Feature.DATA])  # Of the script's subclasses.
INDEX_SAMPLER = Point(f"{_LOADER}._index_sampler", order=[Feature.RESUME, Feature.DATA])
GET_ITERATOR = Point(f"{_LOADER}._get_iterator", order=[Feature.DATA, Feature.RESUME])
ITERATOR_INIT = Point(f"{_ITERATOR}.__init__", order=[Feature.REPLAY, Feature.RESUME, Feature.DATA])
NEXT_BATCH = Point(
    f"{_ITERATOR}.__next__", order=[Feature.KEPT, Feature.FILLING, Feature.REPLAY, Feature.RESUME, Feature.DATA]
)
NEXT_INDEX = Point(f"{_ITERATOR}._next_index", order=[Feature.REPLAY, Feature.RESUME])
FETCH = Point(
    "torch.utils.data._utils.fetch:_MapDatasetFetcher.fetch",
    order=[Feature.LOSS_WEIGHTS, Feature.REPLAY, Feature.RESUME, Feature.DATA],
)
RANDOM_SPLIT = Point("torch.utils.data.dataset:random_split", order=[Feature.DATA])

# Files. Under --local, SHARED_PATHS gives each copy of the script its own version of a file.

SAVE = Point(
    "torch.serialization:save",
    "safetensors.torch:save_file",
    order=[
        Feature.DRY_RUN,  # Ends the run of stretto plan instead of proceeding.
        Feature.RESUME,  # While one machine replays, proceeds only for the first of alike files.
        Feature.REPLAY,  # Proceeds, and then records a digest of the file, or expects the recorded one.
        Feature.FILE_GUARD,  # Does not proceed if the weights are another step's. Chooses where the file goes.
        Feature.ONE_MODEL,  # First gives all machines the same weights and buffers.
    ],
)
SCRIPTED_SAVE = Point("torch.jit:RecursiveScriptModule.save", order=[Feature.FILE_GUARD, Feature.JOURNAL])
_SHARDED = "torch.distributed.checkpoint"
SHARDED_SAVE = Point(f"{_SHARDED}:save", f"{_SHARDED}:async_save", order=[Feature.DRY_RUN])
COMPILED_WRITE = Point(  # These raise no audit event.
    "torch.serialization:_open_zipfile_writer",
    "safetensors.torch:serialize_file",
    order=[Feature.CALLBACK_FILES, Feature.JOURNAL],
)
LOAD = Point(
    "torch.serialization:load",
    "safetensors.torch:load_file",
    order=[Feature.FIRST_STEPS, Feature.RESUME, Feature.REPLAY, Feature.SHARED_PATHS],
)
UNPICKLE = Point("torch.serialization:_legacy_load", order=[Feature.REPLAY])  # For each tensor in pickle.loads().
OPEN = Point("io:open", order=[Feature.LOGS, Feature.JOURNAL, Feature.REPLAY, Feature.SHARED_PATHS])
ADD_EVENT = Point(
    "tensorboard.summary.writer.event_file_writer:EventFileWriter.add_event",
    "tensorboardX.event_file_writer:EventFileWriter.add_event",
    order=[Feature.LOGS, Feature.JOURNAL],
)
TERMINAL_WRITE = Point(order=[Feature.REPLAY, Feature.JOURNAL])  # Of sys.stdout and sys.stderr.
MEMMAP_WRITE = Point("numpy:memmap.__setitem__", order=[Feature.JOURNAL])
PROGRAM = Point("os:system", "subprocess:run", "subprocess:call", order=[Feature.FILE_GUARD, Feature.JOURNAL])
PROGRAM_START = Point("subprocess:Popen.__init__", order=[Feature.FILE_GUARD, Feature.JOURNAL])
PROGRAM_END = Point("subprocess:Popen.wait", order=[Feature.JOURNAL])
DATABASE = Point("sqlite3.dbapi2:connect", order=[Feature.JOURNAL])
EXIT = Point("sys:exit", order=[Feature.JOURNAL, Feature.RANK])
EXIT_AT_ONCE = Point("os:_exit", order=[Feature.RANK])
EXISTS = Point(
    *("os.path:exists", "os.path:isfile", "os.path:isdir"),
    *("pathlib:Path.exists", "pathlib:Path.is_file", "pathlib:Path.is_dir"),
    order=[Feature.SHARED_PATHS],
)
STAT = Point("os:stat", order=[Feature.SHARED_PATHS])
LISTDIR = Point("os:listdir", "os:scandir", order=[Feature.SHARED_PATHS])
MKDIR = Point("os:mkdir", order=[Feature.SHARED_PATHS])
RENAME = Point("os:rename", "os:replace", order=[Feature.DRY_RUN, Feature.SHARED_PATHS])
REMOVE = Point("os:remove", "os:unlink", "os:rmdir", order=[Feature.SHARED_PATHS])
RMTREE = Point("shutil:rmtree", order=[Feature.SHARED_PATHS])
AUDIT = AuditEvents(
    *("open", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.truncate", "os.link", "os.symlink"),
    *("shutil.copyfile", "shutil.rmtree", "sys.excepthook", "exec", "mmap.__new__"),
    order=[
        Feature.RESUME,
        Feature.JOURNAL,
        Feature.FILE_GUARD,
        Feature.FIRST_START,
        Feature.SHARED_PATHS,
        Feature.REPLAY,
        Feature.CALLBACK_FILES,
        Feature.FIRST_STEPS,
    ],
)
